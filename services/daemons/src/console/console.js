// Fetches the node's documents, and keeps the page up to date.
import { html, prose, update } from './elements.js';
import { VIEWS, render } from './views.js';

const STATUS_PAUSE_MS = 2000;
const DOCUMENTS_PAUSE_MS = 5000;
const TIMEOUT_MS = 15000;

let status;
const documents = {};
const byId = id => document.getElementById(id);

function route() {
  const [name, detail] = location.hash.slice(1).split('/');
  return [Object.hasOwn(VIEWS, name) ? name : 'overview', detail];
}

function draw() {
  const [name, detail] = route();
  document.querySelectorAll('nav a').forEach(link => link.ariaCurrent = link.hash === `#${name}` ? 'page' : null);
  if (!status) return;
  update(byId('alarms'), status.alarms.map(({ is_problem, what, action }) =>
    html('li', { class: is_problem ? 'bad' : 'warn' }, html('b', {}, prose(what)), html('p', {}, prose(action)))));
  update(byId('view'), render(name, detail, { status, documents }));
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

const askDocuments = () => Promise.all(VIEWS[route()[0]].needs.map(async name => {
  const answer = await get(`${name}.json`).catch(() => ({ problem: 'this node does not answer' }));
  documents[name] = answer.problem ? { ...documents[name], problem: answer.problem } : { answer };
  draw();
}));

async function repeat(ask, pause) {
  try {
    if (!document.hidden) await ask();
  } finally {
    setTimeout(repeat, pause, ask, pause);
  }
}

const page = document.documentElement;
page.dataset.theme = localStorage.theme ?? '';
byId('theme').onclick = () => {
  const isDark = page.dataset.theme ? page.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.theme = page.dataset.theme = isDark ? 'light' : 'dark';
};
window.onhashchange = () => { draw(); askDocuments(); };
repeat(askStatus, STATUS_PAUSE_MS);
repeat(askDocuments, DOCUMENTS_PAUSE_MS);
