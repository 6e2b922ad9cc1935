// Draws the console from the node's two documents. All data enter the page as text nodes, never as markup.
'use strict';

const PAUSE_MS = 2000;
const TIMEOUT_MS = 15000;
/** With more regions, only the links of the chosen one are labelled. */
const LABELLED_REGIONS_MAX = 5;

let status, placed;
const closedPaths = new Set();
const byId = id => document.getElementById(id);

function fill(node, attributes, children) {
  Object.entries(attributes).filter(([, value]) => value != null).forEach(([name, value]) => node.setAttribute(name, value));
  node.append(...children.flat().filter(child => child != null));
  return node;
}
const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
const mark = (kind, text) => html('span', { class: kind }, text);
const section = (title, ...children) => html('section', {}, html('h2', {}, title), ...children);
/** Messages have commands in backticks. */
const prose = text => text.split('`').map((part, at) => at % 2 ? html('code', {}, part) : part);

function table(heads, rows, ifEmpty = 'None.') {
  if (!rows.length) return html('p', { class: 'faint' }, ifEmpty);
  const row = (tag, cells) => html('tr', {}, cells.map(cell => html(tag, {}, cell ?? '–')));
  return html('div', { class: 'scroll' }, html('table', {}, row('th', heads), rows.map(cells => row('td', cells))));
}

function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(count, 1)) / 10));
  return `${(count / 1024 ** power).toFixed(power ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

function span(ms) {
  const [unit, length] = [['d', 864e5], ['h', 36e5], ['min', 6e4], ['s', 1e3]].find(([, length]) => ms >= 2 * length) ?? ['ms', 1];
  return `${(ms / length).toFixed(ms < 10 ? 1 : 0)} ${unit}`;
}

const regions = () => status.buckets.map(bucket => bucket.region);
const nodesOf = region => status.nodes.filter(node => node.region === region);
const answers = () => status.nodes.filter(node => node.up).map(node => node.status);
const groupName = id => status.groups.find(group => group.id === id)?.name ?? id;
const primariesOn = nodes => status.groups.filter(group => nodes.some(node => node.name === group.primary)).map(group => group.name);

/** The shortest round trip in ms; Infinity if no link works; undefined if no node reports one. */
function roundTrip(one, other) {
  const links = (from, to) => nodesOf(from).flatMap(node => nodesOf(to).map(peer => node.status?.peers[peer.name])).filter(Boolean);
  const known = [...links(one, other), ...links(other, one)];
  return known.length ? Math.min(...known.filter(link => link.connected && link.rtt_us != null).map(link => link.rtt_us / 1000)) : undefined;
}

function map(chosen) {
  const all = regions(), ring = all.length < 2 ? 0 : Math.max(125, all.length * 17), radius = 44;
  const angle = at => 2 * Math.PI * at / all.length - (all.length === 2 ? 0 : Math.PI / 2);
  const points = all.map((name, at) => ({ name, x: ring * Math.cos(angle(at)), y: ring * Math.sin(angle(at)) }));
  const lines = [], labels = [];
  points.forEach((one, at) => points.slice(at + 1).forEach(other => {
    const ms = roundTrip(one.name, other.name);
    if (ms === undefined) return;
    lines.push(svg('line', { x1: one.x, y1: one.y, x2: other.x, y2: other.y, class: ms === Infinity ? 'bad' : null }));
    if (all.length > LABELLED_REGIONS_MAX && ![one.name, other.name].includes(chosen)) return;
    // Diagonals cross in their middles.
    const share = all.length === 4 && points[at + 2] === other ? 0.35 : 0.5;
    labels.push(svg('text', { x: one.x + (other.x - one.x) * share, y: one.y + (other.y - one.y) * share }, ms === Infinity ? 'no link' : span(ms)));
  }));
  const places = points.map(({ name, x, y }) => {
    const nodes = nodesOf(name), up = nodes.filter(node => node.up).length;
    const kind = !nodes.length ? 'faint' : up === nodes.length ? 'good' : up ? 'warn' : 'bad';
    const href = name === chosen ? '#overview' : `#overview/${name}`;
    return svg('a', { href, class: kind, 'aria-current': name === chosen ? 'true' : null },
      svg('circle', { cx: x, cy: y, r: radius }),
      svg('text', { x, y: y - 8, class: 'name' }, name),
      svg('text', { x, y: y + 13 }, nodes.length ? `${up}/${nodes.length} up` : 'no nodes'));
  });
  const [xs, ys] = ['x', 'y'].map(axis => points.map(point => point[axis]));
  const [left, top] = [Math.min(...xs, -ring, -125) - radius - 8, Math.min(...ys) - radius - 8];
  const viewBox = [left, top, -2 * left, Math.max(...ys) + radius + 8 - top].join(' ');
  return svg('svg', { viewBox, 'aria-label': 'Regions with the round trips between them' }, lines, labels, places);
}

function backup() {
  const age = status.backup;
  if (age) return age.is_restorable ? `A restore would bring back the state of ${age.seconds < 2 ? 'a second' : span(age.seconds * 1000)} ago.` : mark('warn', 'It cannot be restored yet.');
  const isOn = answers().some(node => node.backup?.is_on);
  return mark('warn', isOn ? 'Its age is unknown.' : prose('It is off, so the buckets alone restore nothing: see `globalfs backup on`.'));
}

function overview(chosen) {
  const rows = status.nodes.filter(node => !chosen || node.region === chosen).map(node => {
    const { uptime_ms, clients, storage } = node.status ?? {};
    const figures = node.up ? [span(uptime_ms), clients, bytes(storage.resident_bytes), bytes(storage.log_bytes + storage.state_bytes)] : Array(4).fill(null);
    return [node.name, node.up ? mark('good', 'up') : mark('bad', 'down'), primariesOn([node]).join(', ') || null, node.address, ...figures];
  });
  return [
    section('Regions', map(chosen)),
    section(chosen ? `Nodes in ${chosen}` : 'Nodes', table(['node', 'state', 'primary of', 'address', 'uptime', 'clients', 'memory', 'disk'], rows)),
    section('Backup', html('p', {}, backup())),
  ];
}

function groups() {
  const lag = (group, region) => status.region_lag.find(lag => lag.group === group.name && lag.region === region)?.seconds;
  const shown = seconds => seconds == null ? null : mark(seconds < 2 ? null : 'warn', `${seconds.toFixed(1)} s`);
  const waiting = status.groups.flatMap(group => [...group.unfinished ?? [], ...group.held ?? []].map(command =>
    [group.name, command.stage, command.waiting_for.map(groupName).join(', '), span(command.elapsed_ms), command.label ?? command.client]));
  return [
    section('Groups', table(['group', 'primary', 'voters up', 'voters', 'log entries'], status.groups.map(group =>
      [group.name, group.primary ?? mark('bad', 'none'), `${group.voters_up}/${group.voters.length}`, group.voters.join(', '), group.committed]))),
    section('Lag of each region', table(['group', ...regions()], status.groups.map(group => [group.name, ...regions().map(region => shown(lag(group, region)))]))),
    section('Unfinished commands', table(['group', 'stage', 'waiting for', 'age', 'client'], waiting)),
  ];
}

function buckets() {
  const missing = answers().flatMap(node => node.groups.filter(group => group.role === 'primary').flatMap(group => group.missing_copies ?? []));
  const rows = status.buckets.map(({ region, number, url }) => {
    const probes = answers().map(node => node.bucket).filter(probe => probe?.region === region);
    const state = !probes.length ? 'not probed' : probes.some(probe => probe.problem) ? mark('bad', 'failing') : mark('good', 'working');
    const sum = figure => missing.filter(row => row.region === number).reduce((sum, row) => sum + row[figure], 0);
    const scrubbed = answers().flatMap(node => node.scrubs ?? []).find(scrub => scrub.region === region)?.finished_unix_s;
    return [region, state, `${sum('blobs')} (${bytes(sum('bytes'))})`, sum('failed'), scrubbed ? new Date(scrubbed * 1000).toLocaleString() : 'never', url];
  });
  return [section('Buckets', table(['region', 'state', 'copies missing', 'failed', 'last scrub', 'bucket'], rows))];
}

function mounts() {
  const alive = answers().flatMap(node => node.sessions ?? []).filter(session => session.silence_ms < status.session_ms);
  const sessions = new Map(alive.sort((one, other) => other.silence_ms - one.silence_ms).map(session => [session.session, session]));
  const rows = [...sessions.values()].map(({ label, client, silence_ms }) => [label, client, `${span(silence_ms)} ago`]);
  const note = 'A mount is listed once it has opened a file or changed something. Mounts of a read-only mirror have no sessions.';
  return [section('Mounts and other sessions', table(['client', 'certificate', 'last seen'], rows.sort()), html('p', { class: 'faint' }, note))];
}

function placements() {
  const cost = ({ reachable, round_trips, ms }) => !reachable ? mark('bad', 'unreachable') : !round_trips ? mark('good', 'local')
    : `${round_trips} round trip${round_trips > 1 ? 's' : ''}${ms ? `, ${span(ms)}` : ''}`;
  const root = html('div', {}), above = [];
  const names = ({ path }) => path.replaceAll('/', '\0');
  for (const { path, group, costs } of (placed?.placements ?? []).toSorted((one, other) => names(one) < names(other) ? -1 : 1)) {
    const row = ({ action, costs, without }) =>
      [action === 'name' ? 'create' : action, ...costs.map(cost), without.filter(loss => !loss.works).map(loss => loss.lost).join(', ') || 'no region'];
    const heads = ['action', ...(costs?.actions[0].costs ?? []).map(({ from }) => `from ${from}`), 'fails without'];
    const branch = html('details', { open: closedPaths.has(path) ? null : '' },
      html('summary', {}, html('b', {}, path), mark('faint', ` on group ${group}`)), table(heads, costs?.actions.map(row) ?? [], 'The costs of this placement are unknown.'));
    branch.ontoggle = () => branch.open ? closedPaths.delete(path) : closedPaths.add(path);
    while (above.length && !path.startsWith(above.at(-1).prefix)) above.pop();
    (above.at(-1)?.branch ?? root).append(branch);
    above.push({ prefix: path.replace(/\/?$/, '/'), branch });
  }
  const note = !placed ? 'loading…' : placed.problem && `The placements cannot be read now: ${placed.problem}`;
  return [section('Placements', note && html('p', { class: 'warn' }, prose(note)), root,
    placed?.depth && html('p', {}, prose(`The search goes ${placed.depth} levels deep; \`globalfs place list --depth\` goes further.`)))];
}

const VIEWS = { overview, groups, buckets, mounts, placements };

function route() {
  const [name, detail] = location.hash.slice(1).split('/');
  return [Object.hasOwn(VIEWS, name) ? name : 'overview', detail];
}

/** Changes only what differs, so that scroll positions, focus and selections survive an update. */
function update(parent, fresh) {
  [...parent.childNodes].slice(fresh.length).forEach(node => node.remove());
  fresh.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (node.nodeName !== 'DETAILS' && old.cloneNode().isEqualNode(node.cloneNode())) update(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
}

function draw() {
  const [name, detail] = route();
  document.querySelectorAll('nav a').forEach(link => link.ariaCurrent = link.hash === `#${name}` ? 'page' : null);
  if (!status) return;
  update(byId('alarms'), status.alarms.map(({ is_problem, what, action }) =>
    html('li', { class: is_problem ? 'bad' : 'warn' }, html('b', {}, prose(what)), html('p', {}, prose(action)))));
  update(byId('view'), VIEWS[name](detail));
}

function showHealth(kind, text) {
  Object.assign(byId('health'), { className: kind, textContent: text });
  document.title = `GlobalFS: ${text}`;
}

async function get(path) {
  return (await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
}

async function askStatus() {
  const answer = await get('status.json').catch(() => ({ problem: 'this node does not answer; open the console of another node' }));
  document.body.classList.toggle('stale', Boolean(answer.problem));
  if (answer.problem) return showHealth('bad', answer.problem);
  status = answer;
  const problems = status.alarms.filter(alarm => alarm.is_problem).length, count = problems || status.alarms.length;
  showHealth(problems ? 'bad' : count ? 'warn' : 'good', count ? `${count} ${problems ? 'problem' : 'warning'}${count > 1 ? 's' : ''}` : 'healthy');
  byId('cluster').textContent = status.cluster;
  byId('footer').textContent = `Reported by ${status.served_by} at ${new Date().toLocaleTimeString()}. This page is read-only.`;
  draw();
}

async function askPlacements() {
  if (route()[0] !== 'placements') return;
  const answer = await get('placements.json').catch(() => ({ problem: 'this node does not answer' }));
  placed = { placements: placed?.placements, ...answer };
  draw();
}

async function repeat(ask) {
  try {
    if (!document.hidden) await ask();
  } finally {
    setTimeout(repeat, PAUSE_MS, ask);
  }
}

const page = document.documentElement;
page.dataset.theme = localStorage.theme ?? '';
byId('theme').onclick = () => {
  const isDark = page.dataset.theme ? page.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.theme = page.dataset.theme = isDark ? 'light' : 'dark';
};
window.onhashchange = () => { draw(); askPlacements(); };
[askStatus, askPlacements].forEach(repeat);
