// Builds the page's elements. All data enter the page as text nodes, never as markup.

function fill(node, attributes, children) {
  Object.entries(attributes).filter(([, value]) => value != null).forEach(([name, value]) => node.setAttribute(name, value));
  node.append(...children.flat().filter(child => child != null));
  return node;
}
export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) => fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
export const mark = (kind, text) => html('span', { class: kind }, text);
export const section = (title, ...children) => html('section', {}, html('h2', {}, title), ...children);
/** Messages have commands in backticks. */
export const prose = text => text.split('`').map((part, at) => at % 2 ? html('code', {}, part) : part);

export const note = (text, kind = 'faint') => html('p', { class: kind }, prose(text));

/** Each cell knows its heading, because a narrow screen shows a row as a card. */
export function table(heads, rows, ifEmpty = 'None.') {
  if (!rows.length) return note(ifEmpty);
  const row = cells => html('tr', {}, cells.map((cell, at) => html('td', { 'data-label': heads[at] }, cell ?? '–')));
  return html('div', { class: 'scroll' }, html('table', {},
    html('thead', {}, html('tr', {}, heads.map(head => html('th', {}, head)))), html('tbody', {}, rows.map(row))));
}

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(count, 1)) / 10));
  return `${(count / 1024 ** power).toFixed(power && count < 100 * 1024 ** power ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

export function span(ms) {
  const [unit, length] = [['d', 864e5], ['h', 36e5], ['min', 6e4], ['s', 1e3]].find(([, length]) => ms >= 2 * length) ?? ['ms', 1];
  return `${(ms / length).toFixed(ms < 1 ? 2 : ms < 10 ? 1 : 0)} ${unit}`;
}

export const count = number => number.toLocaleString('en', number < 100 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });
export const sum = (rows, figure) => rows.reduce((total, row) => total + (row[figure] ?? 0), 0);

/** Changes only what differs, so that scroll positions, focus and selections survive an update. */
export function update(parent, fresh) {
  [...parent.childNodes].slice(fresh.length).forEach(node => node.remove());
  fresh.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (node.nodeName !== 'DETAILS' && old.cloneNode().isEqualNode(node.cloneNode())) update(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
}
