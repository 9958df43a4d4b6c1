'use strict';
// Shows what `tailwater top`, `quota list` and `du` print. The URL fragment holds the prefix.

/** @typedef {Record<string, any>} Row a message of the JSON API, which leaves out zeros and sends numbers as text */
/** @typedef {[string, (row: Row) => string | Node]} Column */

const TOP_INTERVAL_MS = 2000;
const QUOTAS_INTERVAL_MS = 10000;
const ROWS_MAX = 10;
const TILES_MAX = 60;
const [topTask, quotasTask, sizesTask] = ['top-note', 'quotas-note', 'map-note'].map((note) => new Latest($(note)));

/** @type {(row: Row, field: string) => number} */
const number = (row, field) => Number(row[field] ?? 0);
/** @type {(row: Row) => number} */
const sizeOf = (row) => number(row, 'live_bytes') + number(row, 'history_bytes');
/** @type {(row: Row) => string} */
const nameOf = (row) => atob(row.name ?? '');

/** @type {(tag: string, ...children: (string | Node)[]) => HTMLElement} */
function element(tag, ...children) {
  const parent = document.createElement(tag);
  parent.append(...children);
  return parent;
}

/** @type {(name: string, isKey: boolean, ...children: (string | Node)[]) => HTMLElement} */
const link = (name, isKey, ...children) => Object.assign(element('a', ...children),
  { href: `${isKey ? 'keys#key' : '#prefix'}=${encodeURIComponent(readable(name)).replaceAll('%2F', '/')}` });

/** @type {(title: string) => Column} */
const linked = (title) => [title, (row) => link(nameOf(row), row.is_key ?? title === 'key', short(readable(nameOf(row))))];

/** @type {(id: string, rows?: Row[], columns?: Column[]) => void} */
function showTable(id, rows = [], columns = []) {
  const head = element('tr', ...columns.map(([title]) => element('th', title)));
  const body = rows.slice(0, ROWS_MAX).map((row) => element('tr', ...columns.map(([, cell]) => element('td', cell(row)))));
  $(id).replaceChildren(...(rows.length ? [head, ...body] : []));
}

/**
 * Returns `null` after an error, and shows it in `note`.
 * @type {(method: string, request: Row, signal: AbortSignal, note: HTMLElement, ifDenied: string) => Promise<Row | null>}
 */
async function measure(method, request, signal, note, ifDenied) {
  try {
    return await call(`tailwater/${method}`, request, signal);
  } catch (fault) {
    if (!(fault instanceof Fault)) throw fault;
    if (fault.wantsLogin && $('login').hidden) showLogin(user ? 'The login has expired.' : '');
    // Asking again would only fill the audit log.
    if (fault.wantsLogin || fault.isDenied) ({ top: topTask, quotas: quotasTask })[method]?.stop();
    const unserved = fault.code === UNIMPLEMENTED && 'This page works only at a client URL that serves the JSON API.';
    text(note, fault.isDenied ? ifDenied : unserved || fault.message);
    return null;
  }
}

/** @param {Error} error */
function showFault(error) { throw error; }

/** @param {AbortSignal} signal */
async function followTop(signal) {
  while (!signal.aborted) {
    const top = await measure('top', {}, signal, $('top-note'), 'Only root may see the clients.');
    /** @type {(field: string, format?: (n: number) => string) => Column} */
    const perSecond = (field, format = rate) => [`${field.replace('bytes_', '')}/s`, (row) => format(number(row, field) / top.seconds)];
    const [calls, traffic] = [['calls', 'writes', 'lists'].map((field) => perSecond(field)), ['bytes_in', 'bytes_out'].map((field) => perSecond(field, bytes))];
    showTable('clients', top?.clients?.slice(0, 50), [['client', (row) => `${readable(nameOf(row))} ${row.address}`.trim()], ...calls,
      perSecond('logins'), perSecond('refused'), ...traffic, ...['watches', 'connections'].map((field) => [field, (row) => count(number(row, field))]),
      ['unread', (row) => bytes(number(row, 'unread_bytes'))]]);
    showTable('prefixes', top?.prefixes?.slice(0, 5), [linked('prefix'), ...calls, ...traffic]);
    showTable('keys', top?.keys?.slice(0, 5), [linked('key'), ...calls.slice(0, 2), ...traffic]);
    if (top) text($('top-note'), `The last ${top.seconds} s, on ${plural(number(top, 'nodes'), 'node')}${top.is_partial ? ' of this cell only' : ''}.`);
    await new Promise((resolve) => { setTimeout(resolve, TOP_INTERVAL_MS); });
  }
}

/** @param {AbortSignal} signal */
async function followQuotas(signal) {
  while (!signal.aborted) {
    const answer = await measure('quotas', {}, signal, $('quotas-note'), '');
    const rows = (answer?.quotas ?? []).flatMap(({ quota, used = {}, is_counting: isCounting }) => Object.keys(quota.limits ?? {}).map((resource) => (
      { ...quota, resource, isCounting, used: number(used, resource), limit: number(quota.limits, resource) })));
    rows.sort((one, other) => other.used / other.limit - one.used / one.limit);
    /** @type {(field: string) => Column} */
    const amount = (field) => [field, (row) => (row.resource.endsWith('bytes') ? bytes : count)(row[field])];
    /** @type {(row: Row) => string} */
    const share = (row) => (row.used >= row.limit ? 'full' : `${Math.floor(100 * row.used / row.limit)}%`);
    showTable('quotas', rows, [
      ['quota', (row) => (row.user ? `user ${readable(fromText(row.user))}` : link(atob(row.prefix), false, short(readable(atob(row.prefix)))))],
      ['resource', (row) => row.resource.replace('_', '-')], amount('used'), amount('limit'), ['state', (row) => (row.isCounting ? 'counting' : share(row))]]);
    if (answer) text($('quotas-note'), rows.length > ROWS_MAX ? `"tailwater quota list" shows all ${count(rows.length)} limits.` : '');
    $('quotas-card').hidden = !rows.length && !$('quotas-note').textContent;
    await new Promise((resolve) => { setTimeout(resolve, QUOTAS_INTERVAL_MS); });
  }
}

/** @type {(prefix: string, total: Row, children: Row[]) => void} */
function showMap(prefix, total, children) {
  const tiles = children.slice(0, TILES_MAX);
  const rest = Object.fromEntries(['live_bytes', 'history_bytes'].map((field) => [field, tiles.reduce((left, tile) => left - number(tile, field), number(total, field))]));
  if (sizeOf(rest) > 0) tiles.push(rest);
  $('map').replaceChildren(...tiles.map((tile) => {
    const label = tile === rest ? 'all others' : short(readable(nameOf(tile).slice(prefix.length) || prefix));
    const words = [element('b', label), element('span', bytes(sizeOf(tile)))];
    const shown = tile === rest ? element('a', ...words) : link(nameOf(tile), tile.is_key, ...words);
    shown.title = `${label}: ${bytes(number(tile, 'live_bytes'))} live, ${bytes(number(tile, 'history_bytes'))} of history`;
    shown.style.setProperty('--history', `${100 * number(tile, 'history_bytes') / sizeOf(tile)}%`);
    return shown;
  }));
  window.onresize = () => {
    const { clientWidth: width, clientHeight: height, children: shown } = $('map');
    treemap(tiles.map(sizeOf), { left: 0, top: 0, width, height }).forEach((box, at) => {
      for (const [side, extent] of Object.entries({ left: width, width, top: height, height })) shown[at].style[side] = `${100 * box[side] / extent}%`;
    });
  };
  window.onresize();
}

/** @param {AbortSignal} signal */
async function showSizes(signal) {
  const prefix = parsed(new URLSearchParams(location.hash.slice(1)).get('prefix') ?? '');
  const parts = prefix.match(/\/*[^/]+\/?|\/+/g) ?? [];
  $('prefix').value = readable(prefix);
  $('crumbs').replaceChildren(link('', false, 'all keys'), ...parts.map((part, at) => link(parts.slice(0, at + 1).join(''), false, readable(part))));
  text($('map-note'), 'Measuring …');
  const usage = await measure('usage', { prefix: btoa(prefix) }, signal, $('map-note'), 'You may not read all of these keys. Enter a prefix of your own.');
  const columns = [...['live', 'history'].map((kind) => [kind, (row) => bytes(number(row, `${kind}_bytes`))]),
    ...['versions', 'keys'].map((field) => [field, (row) => count(number(row, field))])];
  showMap(prefix, usage?.total ?? {}, usage?.children ?? []);
  showTable('children', usage?.children, [linked('prefix'), ...columns]);
  showTable('largest', usage?.largest_keys, [linked('key'), ...columns.slice(0, 3)]);
  if (usage) text($('map-note'), `${plural(number(usage.total, 'keys'), 'key')}, ${bytes(sizeOf(usage.total))} with their history.`);
}

/** @returns {void} */
function refresh() {
  $('login').hidden = true;
  $('who').hidden = !user;
  text($('who').firstElementChild, user?.name ?? '');
  topTask.start(followTop);
  quotasTask.start(followQuotas);
  sizesTask.start(showSizes);
}

$('go').onsubmit = (event) => {
  event.preventDefault();
  history.pushState(null, '', link(parsed($('prefix').value), false).href);
  sizesTask.start(showSizes);
};
window.addEventListener('hashchange', () => sizesTask.start(showSizes));
refresh();
