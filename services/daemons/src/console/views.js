// The console's pages.
import { bytes, count, html, mark, note, section, span, sum, table } from './elements.js';
import { chart, map, trafficMap } from './pictures.js';

const ROWS_MAX = 200;
const perSecond = format => figure => `${format(figure)}/s`;
const CHARTS = [
  { title: 'Data written', value: rates => rates.written_bytes, format: perSecond(bytes), base: 1024 },
  { title: 'Metadata updates', value: rates => rates.updates, format: perSecond(count) },
  { title: 'Mean latency of updates', value: rates => 1000 * rates.update_time / rates.updates, format: span },
  { title: 'Data read', value: rates => rates.read_bytes, format: perSecond(bytes), base: 1024 },
  { title: 'Metadata reads', value: rates => rates.reads, format: perSecond(count) },
  { title: 'Mean latency of reads', value: rates => 1000 * rates.read_time / rates.reads, format: span },
];

let status, documents;
const closedPaths = new Set();

const regions = () => status.buckets.map(bucket => bucket.region);
const nodesOf = region => status.nodes.filter(node => node.region === region);
const answers = () => status.nodes.filter(node => node.up).map(node => node.status);
const groupName = id => status.groups.find(group => group.id === id)?.name ?? id;
const primariesOn = nodes => status.groups.filter(group => nodes.some(node => node.name === group.primary)).map(group => group.name);
const isMirror = name => status.regions.find(region => region.name === name)?.mirror;
/** Each group's primary, or else its most advanced replica. */
const bestReplicas = () => status.groups.flatMap(({ id }) => answers().flatMap(node => node.groups).filter(replica => replica.group === id)
  .sort((one, other) => (other.role === 'primary') - (one.role === 'primary') || other.applied_index - one.applied_index).slice(0, 1));
const missingIn = number => bestReplicas().flatMap(group => group.missing_copies ?? []).filter(row => row.region === number);
const backlog = rows => `${count(sum(rows, 'blobs'))} (${bytes(sum(rows, 'bytes'))})`;
const swept = region => answers().flatMap(node => node.swept ?? []).find(bucket => bucket.region === region);
const showLag = seconds => Number.isFinite(seconds) ? mark(seconds < 2 ? null : 'warn', `${seconds.toFixed(1)} s`) : null;
const greatestLag = names => Math.max(...status.region_lag.filter(lag => names.includes(lag.region)).map(lag => lag.seconds));

/** A section for a document other than the status. After a failure it shows the last answer. */
function loaded(title, name, show) {
  const { answer, problem } = documents[name] ?? {};
  const remark = problem ? note(`${answer ? 'This may be outdated' : 'This cannot be read now'}: ${problem}`, 'warn') : answer ? null : note('Loading…');
  return section(title, remark, answer && show(answer));
}

function backup() {
  const age = status.backup;
  if (age && !age.is_restorable) return mark('warn', 'not complete');
  if (age) return mark(age.seconds < 60 ? null : 'warn', `${age.seconds < 2 ? '1 s' : span(age.seconds * 1000)} old`);
  return mark('warn', answers().some(node => node.backup?.is_on) ? 'age unknown' : 'off');
}

function tiles() {
  const tile = (view, title, figure) => html('a', { href: `#${view}` }, mark('faint', title), html('b', {}, figure));
  const share = (good, all) => mark(good < all ? 'bad' : null, `${good} of ${all}`);
  const working = status.groups.filter(group => group.primary).length, mirrors = regions().filter(isMirror);
  const caches = documents.caches?.answer?.caches ?? [], { moves = [], notable_seconds } = documents.traffic?.answer ?? {};
  const misplaced = moves.filter(move => move.saves_seconds >= notable_seconds).length;
  return html('div', { class: 'tiles' },
    tile('groups', 'Groups working', share(working, status.groups.length)),
    tile('buckets', 'Files', `${bestReplicas().length < status.groups.length ? '≥ ' : ''}${bytes(sum(bestReplicas(), 'used_bytes'))}`),
    tile('snapshots', 'Backup', backup()),
    misplaced ? tile('placements', 'In the wrong region', mark('warn', `${misplaced} director${misplaced > 1 ? 'ies' : 'y'}`)) : null,
    mirrors.length ? tile('mirrors', 'Mirror lag', showLag(greatestLag(mirrors)) ?? 'unknown') : null,
    caches.length ? tile('mirrors', 'Cache nodes up', share(caches.filter(cache => cache.usage).length, caches.length)) : null);
}

/** The points of `globalfs doctor`. */
function safety({ points }) {
  const kinds = { good: 'good', warning: 'warn', problem: 'bad' };
  const point = ({ topic, severity, what, remedy }, at) => [
    topic === points[at - 1]?.topic ? null : html('dt', {}, topic),
    html('dd', {}, note(what, kinds[severity]), remedy.advice ? note(remedy.advice) : null,
      remedy.commands.map(line => html('p', {}, html('code', {}, line))),
      (remedy.also ?? []).map(further => note(`Also, ${further}`))),
  ];
  return html('dl', { class: 'safety' }, points.flatMap(point));
}

function overview(chosen) {
  const rows = status.nodes.filter(node => !chosen || node.region === chosen).map(node => {
    const { uptime_ms, clients, storage } = node.status ?? {};
    const figures = node.up ? [span(uptime_ms), clients, bytes(storage.resident_bytes), bytes(storage.log_bytes + storage.state_bytes)] : Array(4).fill(null);
    return [node.name, node.up ? mark('good', 'up') : mark('bad', 'down'), primariesOn([node]).join(', ') || null, node.address, ...figures];
  });
  const links = status.nodes.filter(node => !chosen || node.region === chosen).flatMap(node =>
    Object.entries(node.status?.peers ?? {}).filter(([, link]) => link.loss != null).map(([peer, link]) =>
      [node.name, peer, span(link.rtt_us / 1000), perSecond(bytes)(link.sent_bytes_per_second), `${(link.loss * 100).toFixed(1)} %`]));
  const drawn = [...regions().entries()].filter(([, name]) => chosen ? name === chosen : nodesOf(name).length);
  const charts = ({ samples }) => samples.length < 2 ? note('The first figures come within 20 s.')
    : html('div', { class: 'charts' }, CHARTS.map(kind => chart(kind, samples, drawn)));
  return [
    tiles(),
    loaded('Are my data safe?', 'doctor', safety),
    loaded(chosen ? `Activity in ${chosen}` : 'Activity', 'timeline', charts),
    section('Regions', map(regions(), nodesOf, chosen)),
    section(chosen ? `Links from ${chosen}` : 'Links', table(['from', 'to', 'round trip', 'sent', 'loss'], links.slice(0, ROWS_MAX), 'No link has been measured.')),
    section(chosen ? `Nodes in ${chosen}` : 'Nodes', table(['node', 'state', 'primary of', 'address', 'uptime', 'clients', 'memory', 'disk'], rows)),
  ];
}

function groups() {
  const lag = (group, region) => status.region_lag.find(lag => lag.group === group.name && lag.region === region)?.seconds;
  const waiting = status.groups.flatMap(group => [...group.unfinished ?? [], ...group.held ?? []].map(command =>
    [group.name, command.stage, command.waiting_for.map(groupName).join(', '), span(command.elapsed_ms), command.label ?? command.client]));
  return [
    section('Groups', table(['group', 'primary', 'voters up', 'voters', 'log entries'], status.groups.map(group =>
      [group.name, group.primary ?? mark('bad', 'none'), `${group.voters_up}/${group.voters.length}`, group.voters.join(', '), group.committed]))),
    section('Lag of each region', table(['group', ...regions()], status.groups.map(group => [group.name, ...regions().map(region => showLag(lag(group, region)))]))),
    section('Unfinished commands', table(['group', 'stage', 'waiting for', 'age', 'client'], waiting)),
  ];
}

function subvolumeTable({ subvolumes, silent_groups }) {
  const fullness = one => Math.max(one.bytes / (one.bytes_limit ?? Infinity) || 0, one.inodes / (one.inodes_limit ?? Infinity) || 0);
  const of = (format, used, limit) => format(used) + (limit == null ? '' : ` of ${format(limit)}`);
  const meter = share => html('span', {}, html('meter', { value: Math.min(share, 1), low: 0.8, high: 0.95, optimum: 0 }), ` ${Math.floor(100 * Math.min(share, 9.99))} %`);
  const rows = subvolumes.toSorted((one, other) => fullness(other) - fullness(one) || other.bytes - one.bytes).slice(0, ROWS_MAX).map(one => [
    one.path ?? `number ${one.id}`, of(bytes, one.bytes, one.bytes_limit), of(count, one.inodes, one.inodes_limit),
    (one.bytes_limit ?? one.inodes_limit) == null ? null : meter(fullness(one)), one.encrypted ? 'yes' : 'no']);
  return [
    silent_groups.length ? note(`The figures lack the groups that do not answer: ${silent_groups.join(', ')}.`, 'warn') : null,
    table(['path', 'size', 'inodes', 'quota used', 'encrypted'], rows, 'None. See `globalfs subvolume create`.'),
    rows.length < subvolumes.length ? note(`These are the fullest; \`globalfs subvolume list\` shows all ${subvolumes.length}.`) : null,
  ];
}

function buckets() {
  const rows = status.buckets.map(({ region, number, url, endpoint }) => {
    const probes = answers().map(node => node.bucket).filter(probe => probe?.region === region);
    const state = !probes.length ? 'not probed' : probes.some(probe => probe.problem) ? mark('bad', 'failing') : mark('good', 'working');
    const scrubbed = answers().flatMap(node => node.scrubs ?? []).find(scrub => scrub.region === region)?.finished_unix_s;
    return [region, state, swept(region) && bytes(swept(region).stored_bytes), backlog(missingIn(number)), sum(missingIn(number), 'failed'),
      scrubbed ? new Date(scrubbed * 1000).toLocaleString() : 'none yet', endpoint ? `${url} at ${endpoint}` : url];
  });
  const used = status.groups.map(({ name }) => [name, bestReplicas().find(group => group.name === name)?.used_bytes]);
  return [
    section('Buckets', table(['region', 'state', 'stored', 'copies missing', 'copies failed', 'scheduled scrub', 'bucket'], rows),
      note('Stored bytes include copies, history and garbage, and date from the latest sweep of each bucket.')),
    loaded('Subvolumes', 'subvolumes', subvolumeTable),
    section('Files by group', table(['group', 'size'], used.map(([name, size]) => [name, size == null ? null : bytes(size)]))),
  ];
}

function mirrors() {
  const rows = status.buckets.filter(({ region }) => isMirror(region)).map(({ region, number }) => {
    const nodes = nodesOf(region), up = nodes.filter(node => node.up).length;
    return [region, mark(up < nodes.length ? 'bad' : null, `${up} of ${nodes.length}`), showLag(greatestLag([region])), backlog(missingIn(number))];
  });
  const figures = ({ bytes: held, hits, misses, served_bytes }) =>
    [mark('good', 'up'), bytes(held), hits + misses ? `${Math.round(100 * hits / (hits + misses))} %` : null, bytes(served_bytes)];
  const row = ({ name, region, address, usage }) => [name, region, address, ...usage ? figures(usage) : [mark('bad', 'down'), null, null, null]];
  return [
    section('Mirrors', table(['region', 'nodes up', 'metadata lag', 'copies missing'], rows, 'None. See `globalfs region add --help`.')),
    loaded('Cache nodes', 'caches', ({ caches }) =>
      table(['name', 'region', 'address', 'state', 'cached', 'hit rate', 'served'], caches.map(row), 'None. See `globalfs cache add`.')),
  ];
}

function sourceTable({ sources, silent_groups }) {
  const row = ({ name, url, state, bytes: needed, groups, unreadable_slices }) =>
    [name, url, state, bytes(needed), groups.join(', ') || null, unreadable_slices ? mark('bad', 'some') : 'none known'];
  return [
    silent_groups.length ? note(`The figures lack the groups that do not answer: ${silent_groups.join(', ')}.`, 'warn') : null,
    table(['source', 'bucket', 'state', 'not adopted', 'in groups', 'unreadable files'], sources.map(row), 'None. See `globalfs import --help`.'),
  ];
}

function followTable({ sources }) {
  const time = seconds => seconds < 2 ? '1 s' : span(seconds * 1000);
  const some = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
  const requests = ({ listings, reads }) => some(listings, 'listing') + (reads ? `, ${some(reads, 'read')}` : '');
  const state = ({ node, problem, is_stale, failed, current_as_of_unix_s }) => !node ? mark('warn', 'unknown') : problem ? mark(is_stale ? 'bad' : 'warn', 'failing')
    : is_stale ? mark('warn', 'behind') : current_as_of_unix_s == null ? 'first pass' : failed ? mark('warn', 'incomplete') : mark('good', 'current');
  const figures = follow => [time(follow.age_seconds), requests(follow.requests_per_pass), requests(follow.requests_per_day),
    count(follow.conflicts), mark(follow.failed ? 'warn' : null, count(follow.failed))];
  const rows = sources.flatMap(({ name, follows }) => follows.map(follow => [follow.folder ? `${name}/${follow.folder}` : name, state(follow),
    time(follow.effective_interval_seconds), ...follow.current_as_of_unix_s == null ? Array(5).fill(null) : figures(follow)]));
  return [
    table(['source and folder', 'state', 'every', 'age', 'requests per pass', 'requests per day', 'kept', 'failed'], rows.slice(0, ROWS_MAX),
      'None. See `globalfs import --follow`.'),
    rows.length > ROWS_MAX ? note(`\`globalfs source list\` shows all ${rows.length}.`) : null,
    rows.length ? note('The files show all changes that are older than the age. Kept files were made or changed here.') : null,
  ];
}

const sources = () => [loaded('Sources', 'sources', sourceTable), loaded('Followed imports', 'sources', followTable)];

function snapshots() {
  const row = ({ name, time, expires_in_seconds, schedule }) =>
    [name, new Date(time).toLocaleString(), schedule, expires_in_seconds == null ? null : span(expires_in_seconds * 1000)];
  const list = ({ snapshots, history }) => [
    note(!history.on ? 'History is off: see `globalfs history on`.' : `History and snapshots hold ${history.groups.every(group => group.reachable) ? '' : 'at least '}`
      + `${bytes(sum(history.groups, 'content_bytes'))} of old contents.${history.oldest ? ` Any time since ${history.oldest} can be restored.` : ''}`),
    table(['name', 'taken', 'schedule', 'expires in'], snapshots.toSorted((one, other) => other.time.localeCompare(one.time)).slice(0, ROWS_MAX).map(row),
      'None. See `globalfs snapshot create`.'),
    snapshots.length > ROWS_MAX ? note(`These are the newest; \`globalfs snapshot list\` shows all ${snapshots.length}.`) : null,
  ];
  return [
    section('Backup', html('b', {}, backup()), note('The backup lets the buckets alone restore the file system. See `globalfs backup status`.')),
    loaded('Snapshots', 'snapshots', list),
  ];
}

function mounts() {
  const alive = answers().flatMap(node => node.sessions ?? []).filter(session => session.silence_ms < status.session_ms);
  const sessions = new Map(alive.sort((one, other) => other.silence_ms - one.silence_ms).map(session => [session.session, session]));
  const rows = [...sessions.values()].map(({ label, client, silence_ms }) => [label, client, `${span(silence_ms)} ago`]);
  return [section('Mounts and other sessions', table(['client', 'certificate', 'last seen'], rows.sort()),
    note('A mount of a writable region is listed once it has opened a file or changed something.'))];
}

function placementTree({ placements, depth }) {
  const cost = ({ reachable, round_trips, ms }) => !reachable ? mark('bad', 'unreachable') : !round_trips ? mark('good', 'local')
    : `${round_trips} round trip${round_trips > 1 ? 's' : ''}${ms ? `, ${span(ms)}` : ''}`;
  const root = html('div', {}), above = [];
  const names = ({ path }) => path.replaceAll('/', '\0');
  for (const { path, group, costs } of placements.toSorted((one, other) => names(one) < names(other) ? -1 : 1)) {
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
  return [root, note(`The search goes ${depth} levels deep; \`globalfs place list --depth\` goes further.`)];
}

const writers = ({ updates }) => Object.entries(updates).sort((one, other) => other[1] - one[1]).map(([region, all]) => `${region} ${count(all)}`).join(', ');
const showWaiting = seconds => seconds < 0.001 ? null : span(1000 * seconds);

function traffic({ seconds, subtrees, silent_nodes }) {
  return [
    trafficMap(regions(), nodesOf, subtrees),
    html('p', { class: 'faint' }, `Updates in the last ${span(1000 * seconds)}: `, mark('good', '■ near'), ', from the subtree’s own region, and ',
      mark('warn', '■ far'), ', from another. Arrows lead from the writers to the subtrees.'),
    table(['subtree', 'group', 'led from', 'updates', 'waiting for other regions'],
      subtrees.toSorted((one, other) => other.waiting_seconds - one.waiting_seconds).slice(0, ROWS_MAX)
        .map(tree => [tree.path, tree.group, tree.region, writers(tree), showWaiting(tree.waiting_seconds)]), 'No client has reported an update.'),
    silent_nodes.length ? note(`The counts of these nodes are missing: ${silent_nodes.join(', ')}.`, 'warn') : null,
  ];
}

const advice = ({ moves }) => [
  table(['directory', 'updates', 'move', 'would have saved'],
    moves.map(move => [move.path, writers(move), `${move.group} → ${move.to}`, showWaiting(move.saves_seconds)]),
    'No directory has most of its updates from one far region.'),
  ...moves.map(move => html('p', {}, html('code', {}, move.command))),
  moves.length ? note('`globalfs place advise` also says what each move takes, and who would wait longer.') : null,
];

const placements = () => [loaded('Traffic', 'traffic', traffic), loaded('Advice', 'traffic', advice), loaded('Placements', 'placements', placementTree)];

/** Each page with the documents that it needs beside the status. */
export const VIEWS = {
  overview: { draw: overview, needs: ['doctor', 'timeline', 'caches', 'traffic'] },
  groups: { draw: groups, needs: [] },
  buckets: { draw: buckets, needs: ['subvolumes'] },
  mirrors: { draw: mirrors, needs: ['caches'] },
  sources: { draw: sources, needs: ['sources'] },
  snapshots: { draw: snapshots, needs: ['snapshots'] },
  mounts: { draw: mounts, needs: [] },
  placements: { draw: placements, needs: ['traffic', 'placements'] },
};

export function render(name, detail, known) {
  ({ status, documents } = known);
  return VIEWS[name].draw(detail);
}
