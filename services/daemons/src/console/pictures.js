// The map of the regions, and the charts.
import { count, html, span, svg } from './elements.js';

/** With more regions, only the links of the chosen one are labelled. */
const LABELLED_REGIONS_MAX = 5;
/** The busiest subtrees of each region are drawn; a table has the rest. */
const SUBTREES_DRAWN_MAX = 3;
/** The number of colours in the style sheet. */
const COLOURS = 8;
const [WIDTH, HEIGHT] = [360, 100];

/** The shortest round trip in ms; Infinity if no link works; undefined if no node reports one. */
function roundTrip(nodesOf, one, other) {
  const links = (from, to) => nodesOf(from).flatMap(node => nodesOf(to).map(peer => node.status?.peers[peer.name])).filter(Boolean);
  const known = [...links(one, other), ...links(other, one)];
  return known.length ? Math.min(...known.filter(link => link.connected && link.rtt_us != null).map(link => link.rtt_us / 1000)) : undefined;
}

export function map(all, nodesOf, chosen) {
  const ring = all.length < 2 ? 0 : Math.max(125, all.length * 17), radius = 44;
  const angle = at => 2 * Math.PI * at / all.length - (all.length === 2 ? 0 : Math.PI / 2);
  const points = all.map((name, at) => ({ name, x: ring * Math.cos(angle(at)), y: ring * Math.sin(angle(at)) }));
  const lines = [], labels = [];
  points.forEach((one, at) => points.slice(at + 1).forEach(other => {
    const ms = roundTrip(nodesOf, one.name, other.name);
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
  return svg('svg', { viewBox, class: 'map', 'aria-label': 'Regions with the round trips between them' }, lines, labels, places);
}

/** The regions with their busiest subtrees, and an arrow for the updates that each region sends to another. */
export function trafficMap(all, nodesOf, subtrees) {
  const ring = all.length < 2 ? 0 : Math.max(210, all.length * 42), [width, height] = [190, 30 + 22 * SUBTREES_DRAWN_MAX];
  const angle = at => 2 * Math.PI * at / all.length - (all.length === 2 ? 0 : Math.PI / 2);
  const points = all.map((name, at) => ({ name, x: 1.2 * ring * Math.cos(angle(at)), y: 0.85 * ring * Math.sin(angle(at)) }));
  const total = tree => Object.values(tree.updates).reduce((sum, updates) => sum + updates, 0);
  const from = (tree, region) => Object.hasOwn(tree.updates, region) ? tree.updates[region] : 0;
  const sent = (one, other) => subtrees.filter(tree => tree.region === other.name).reduce((sum, tree) => sum + from(tree, one.name), 0);
  const most = Math.max(1, ...subtrees.map(total)), lines = [], arrows = [], labels = [];
  points.forEach((one, at) => points.filter(other => other !== one).forEach(other => {
    const [dx, dy] = [other.x - one.x, other.y - one.y], length = Math.hypot(dx, dy);
    // The share of the way that lies inside a region's box.
    const inside = Math.min((width / 2 + 12) / Math.abs(dx), (height / 2 + 22) / Math.abs(dy));
    const along = (share, aside) => [one.x + dx * share - dy / length * aside, one.y + dy * share + dx / length * aside];
    const label = ([x, y], kind, text) => labels.push(svg('text', { x, y, class: kind }, text));
    const ms = roundTrip(nodesOf, one.name, other.name), updates = sent(one, other);
    if (points.indexOf(other) > at && ms !== undefined && (all.length <= LABELLED_REGIONS_MAX || updates || sent(other, one))) {
      lines.push(svg('line', { x1: one.x, y1: one.y, x2: other.x, y2: other.y, class: ms === Infinity ? 'bad' : null }));
      label(along(0.5, 0), 'link', ms === Infinity ? 'no link' : span(ms));
    }
    if (!updates) return;
    const thickness = 1 + 4 * Math.min(1, updates / most), [tail, neck, tip] = [inside, 1 - inside - 16 / length, 1 - inside];
    const outline = [[tail, -thickness], [neck, -thickness], [neck, -thickness - 5], [tip, 0], [neck, thickness + 5], [neck, thickness], [tail, thickness]];
    arrows.push(svg('polygon', { points: outline.map(([share, aside]) => along(share, 36 + aside)).join(' '), class: 'far' },
      svg('title', {}, `${count(updates)} updates from ${one.name} to ${other.name}`)));
    label(along(0.5, 68), 'far', count(updates));
  }));
  const boxes = points.map(({ name, x, y }) => {
    const [left, top] = [x - width / 2, y - height / 2];
    const own = subtrees.filter(tree => tree.region === name).sort((one, other) => total(other) - total(one));
    const rows = own.slice(0, SUBTREES_DRAWN_MAX).map((tree, at) => {
      const [near, far] = [from(tree, name), total(tree) - from(tree, name)], row = top + 36 + 22 * at;
      const [nearWidth, farWidth] = [near, far].map(updates => updates && Math.max(2, 66 * updates / most));
      const letters = [...tree.path];
      return svg('g', {}, svg('title', {}, `${tree.path}: ${count(near)} near and ${count(far)} far updates`),
        svg('text', { x: left + 10, y: row, class: 'path' }, letters.length > 13 ? `…${letters.slice(-12).join('')}` : tree.path),
        svg('rect', { x: left + 114, y: row - 6, width: nearWidth, height: 12, class: 'near' }),
        svg('rect', { x: left + 114 + nearWidth, y: row - 6, width: farWidth, height: 12, class: 'far' }));
    });
    return svg('g', {}, svg('rect', { x: left, y: top, width, height, rx: 8, class: 'region' }),
      svg('text', { x, y: top + 16, class: 'name' }, name), rows.length ? rows : svg('text', { x, y: y + 10, class: 'link' }, 'no updates'));
  });
  const [xs, ys] = ['x', 'y'].map(axis => points.map(point => point[axis]));
  const [left, top] = [Math.min(...xs) - width / 2 - 8, Math.min(...ys) - height / 2 - 16];
  const viewBox = [left, top, Math.max(...xs) + width / 2 + 8 - left, Math.max(...ys) + height / 2 + 16 - top].join(' ');
  return svg('svg', { viewBox, class: 'map traffic', role: 'img', 'aria-label': 'Regions with their subtrees, and the updates between them' },
    lines, arrows, boxes, labels);
}

/** The next number above `most` that reads well, also in a unit that is a power of `base`. */
function ceiling(most, base) {
  const unit = base ** Math.max(0, Math.floor(Math.log(most) / Math.log(base))), decade = 10 ** Math.floor(Math.log10(most / unit));
  return unit * decade * [1, 2, 3, 5, 10].find(step => step * decade * unit >= most);
}

/** One line for each of `regions`, which are pairs of a number and a name. A missing value leaves a gap. */
export function chart({ title, value, format, base = 1000 }, samples, regions) {
  const end = samples.at(-1).unix_s;
  // A console that has just started has less than an hour.
  const seconds = [300, 900, 1800].find(length => length >= end - samples[0].unix_s) ?? 3600;
  const shown = samples.filter(sample => sample.unix_s >= end - seconds && sample.unix_s <= end);
  const series = regions.map(([, name]) => shown.map(sample => Object.hasOwn(sample.regions, name) ? value(sample.regions[name]) : NaN));
  const top = ceiling(Math.max(1, ...series.flat().filter(Number.isFinite)), base);
  const point = (figure, at) => `${(WIDTH * (1 - (end - shown[at].unix_s) / seconds)).toFixed(1)} ${(HEIGHT * (1 - figure / top)).toFixed(1)}`;
  const step = (figure, at, all) => !Number.isFinite(figure) ? '' : Number.isFinite(all[at - 1]) ? `L${point(figure, at)}` : `M${point(figure, at)}h0`;
  const colour = at => `series-${regions[at][0] % COLOURS}`;
  const latest = at => Number.isFinite(series[at].at(-1)) ? format(series[at].at(-1)) : '–';
  return html('figure', {},
    html('figcaption', {}, title),
    html('div', { class: 'axis' }, format(top)),
    svg('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', class: 'chart', role: 'img', 'aria-label': title },
      svg('path', { d: [0, HEIGHT / 2, HEIGHT].map(y => `M0 ${y}H${WIDTH}`).join(''), class: 'grid' }),
      series.map((figures, at) => svg('path', { d: figures.map(step).join(''), class: colour(at) }))),
    html('div', { class: 'axis' }, html('span', {}, `${seconds / 60} min ago`), html('span', {}, 'now')),
    html('div', { class: 'legend' }, regions.map(([, name], at) => html('span', {}, html('b', { class: colour(at) }, name), ` ${latest(at)}`))));
}
