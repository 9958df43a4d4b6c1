'use strict';
// Draws the cluster from what /ui/events sends once a second.

const SAMPLES_MAX = 180; // three minutes
const SAMPLES_DRAWN_MIN = 30; // a chart spans at least this many samples
const WIDTH = 180; // chart width
const SILENCE_MAX_MS = 5000; // reconnect if the stream is silent for this long
const HIDDEN_MAX_MS = 60000; // disconnect if the tab is hidden for this long
const CHANGES_MAX = 12;
const UNKNOWN_AGE_MS = 4294967295000; // the age of a node that hasn't been up to date since it started

// The last few minutes of samples for one metric.
class Series {
  samples = [];

  add(value) {
    this.samples.push(value);
    if (this.samples.length > SAMPLES_MAX) this.samples.shift();
  }

  // Averages the last three seconds, because the nodes are not sampled at the same instant.
  get now() {
    const last = this.samples.slice(-3);
    return last.length ? last.reduce((sum, value) => sum + value, 0) / last.length : 0;
  }

  draw(svg) {
    const top = Math.max(1e-9, ...this.samples);
    const step = WIDTH / (Math.max(SAMPLES_DRAWN_MIN, this.samples.length) - 1);
    // The newest sample is at the right edge.
    const x = (at) => (WIDTH - (this.samples.length - 1 - at) * step).toFixed(1);
    const points = this.samples.map((value, at) => `${x(at)},${(38 - (35 * value) / top).toFixed(1)}`);
    const [area, line] = svg.querySelectorAll('path');
    const path = points.length > 1 ? `M${points.join('L')}` : '';
    line.setAttribute('d', path);
    area.setAttribute('d', path && `${path}V40H${x(0)}Z`);
  }
}

const tiles = [
  ['writes', 'Writes/s'],
  ['latency', 'Write latency'],
  ['size', 'Store size'],
  ['events', 'Watch events/s'],
  ['watchers', 'Watchers'],
  ['lag', 'Watch lag'],
].map(([name, title]) => {
  const element = made('tile');
  element.id = `tile-${name}`;
  text(element.querySelector('h2'), title);
  $('tiles').append(element);
  return { name, element, series: new Series() };
});

const tileOf = (name) => tiles.find((tile) => tile.name === name);

function showTile(name, sample, shown, note) {
  const { element, series } = tileOf(name);
  if (sample !== null) series.add(sample);
  text(element.querySelector('.value'), shown(series.now, sample));
  text(element.querySelector('.note'), note);
  series.draw(element.querySelector('svg'));
}

// The previous frame, and each node's row and series by ID.
let before = null;
const rows = new Map();

function show(frame) {
  // Rates need a previous frame from the same process.
  const seconds = before ? (frame.at_ms - before.at_ms) / 1000 : 0;
  const last = seconds > 0 && before.served_by === frame.served_by ? before : null;
  const perSecond = (now, then) => Math.max(0, now - then) / seconds;
  const earlier = new Map((last ? last.nodes : []).map((node) => [node.id, node]));
  let events = last ? 0 : null;
  for (const node of frame.nodes) {
    const then = earlier.get(node.id);
    node.rate = then && isKnown(then) && isKnown(node) ? perSecond(node.events, then.events) : null;
    if (last) events += node.rate ?? 0;
  }
  showFacts(frame);
  showHealth(frame.findings);
  showAway(frame.turned_away);
  showCells(frame.cells ?? []);
  // Among several cells, a write raises the revision by up to 64, so this is an estimate.
  const stride = frame.cells?.length ? 64 : 1;
  const writes = last && frame.revision && last.revision ? perSecond(frame.revision, last.revision) / stride : null;
  showTiles(frame, writes, events);
  showStores(frame, earlier);
  showNodes(frame);
  showPrefixes(frame.prefixes);
  showSlowest(frame.slowest);
  if (before) showChanges(before, frame);
  before = frame;
}

const isKnown = (node) => node.state !== 'no answer';
const leaderOf = (frame) => frame.nodes.find((node) => node.is_leader);
const sum = (nodes, field) => nodes.reduce((total, node) => total + node[field], 0);

// A term consists of the election time in seconds and 20 random bits. Old data may have a plain counter.
function electedAt(term) {
  const seconds = Math.floor(term / 2 ** 20);
  return seconds > 1577836800 ? new Date(seconds * 1000).toLocaleString() : `in term ${whole.format(term)}`;
}

function showFacts(frame) {
  const leader = leaderOf(frame);
  text($('leader'), leader ? leader.name || leader.id : frame.leader || 'none');
  text($('elected'), frame.leader ? electedAt(frame.term) : '–');
  text($('revision'), whole.format(frame.revision));
  text($('cluster'), frame.cluster_id || 'not known yet');
  text($('server'), frame.served_by);
  text($('mirror'), frame.mirror ?? '');
  $('mirror').hidden = !frame.mirror;
  text($('allowed'), frame.allowed ?? '');
  $('allowed').hidden = !frame.allowed;
  document.title = `${frame.findings.length ? '⚠ ' : ''}${leader ? leader.name : 'no leader'} · tailwater`;
}

function showCells(cells) {
  const body = $('cells').querySelector('tbody');
  while (body.children.length > cells.length) body.lastElementChild.remove();
  while (body.children.length < cells.length) body.append(made('cell'));
  cells.forEach(({ name, state, revision, disk_bytes, keys, has_no_ranges }, slot) => {
    const row = body.children[slot];
    Object.assign(row.dataset, { cell: name, state: ['', 'ready', 'no answer'].includes(state) ? state : 'not ready' });
    text(row.querySelector('.name'), name);
    text(row.querySelector('.state'), state || 'not asked');
    text(row.querySelector('.revision'), revision ? whole.format(revision) : '–');
    text(row.querySelector('.disk'), disk_bytes ? bytes(disk_bytes) : '–');
    text(row.querySelector('.url'), has_no_ranges ? 'none' : slot ? keys : 'all others');
  });
  const move = cells.find(({ move_summary }) => move_summary);
  text($('move'), move ? `${move.move_summary}.` : '');
  $('move').hidden = !move;
  $('cells').hidden = !cells.length;
}

// Nodes whose data differs from that of the others, or is missing.
function showAway(away) {
  const list = $('away').querySelector('ul');
  while (list.children.length > away.length) list.lastElementChild.remove();
  while (list.children.length < away.length) list.append(made('away-node'));
  away.forEach(({ name, id, reason, sides, since }, at) => {
    const item = list.children[at];
    item.title = id ? `id ${id}` : '';
    text(item.querySelector('b'), `${name}:`);
    text(item.querySelector('.reason'), `${reason}.`);
    text(item.querySelector('.sides'), sides);
    text(item.querySelector('.note'), `Since ${new Date(since * 1000).toLocaleString()}.`);
  });
  $('away').hidden = !away.length;
}

function showTiles(frame, writes, events) {
  const members = frame.nodes.filter((node) => node.kind === 'member');
  const watchers = sum(frame.nodes, 'watchers');
  const [behind, streams] = [sum(frame.nodes, 'watchers_behind'), sum(frame.nodes, 'streams')];
  const lag = Math.max(0, ...frame.nodes.map((node) => node.stream_lag_revisions));
  const keys = Math.max(0, ...frame.nodes.map((node) => node.keys));
  showTile('writes', writes, rate, keys ? `${count(keys)} ${keys === 1 ? 'key' : 'keys'}` : `revision ${whole.format(frame.revision)}`);
  const [writeRate, eventRate] = [tileOf('writes').series.now, tileOf('events').series.now];
  showTile('events', events, rate, writeRate && eventRate ? `${(eventRate / writeRate).toFixed(1)} for each write` : 'sent by all nodes');
  showTile('watchers', watchers, (_, now) => count(now), `on ${plural(streams, 'stream')}, ${behind ? count(behind) : 'none'} catching up`);
  showTile('lag', lag, (_, now) => count(now), `revisions, at the slowest stream; ${bytes(sum(frame.nodes, 'held_bytes'))} buffered`);
  const gateways = frame.nodes.filter((node) => node.kind === 'gateway').length;
  const fanouts = frame.nodes.length - members.length - gateways;
  const silent = frame.nodes.filter((node) => !isKnown(node)).length;
  const parts = [plural(members.length, 'member'), plural(fanouts, 'fanout')];
  if (gateways) parts.push(plural(gateways, 'gateway'));
  text($('census'), parts.concat(silent ? [`${whole.format(silent)} without an answer`] : []).join(', '));
}

function showNodes(frame) {
  const body = $('nodes').tBodies[0];
  const mean = tileOf('writes').series.now;
  const nodes = fold(frame.nodes);
  const here = new Set(nodes.map((node) => node.id));
  for (const [id, { row }] of rows) {
    if (!here.has(id)) {
      row.remove();
      rows.delete(id);
    }
  }
  nodes.forEach((node, at) => {
    if (!rows.has(node.id)) rows.set(node.id, { row: made('node'), series: new Series() });
    const { row, series } = rows.get(node.id);
    // Move a row only when necessary, so that it doesn't jump while the user is reading it.
    if (body.children[at] !== row) body.insertBefore(row, body.children[at] || null);
    showNode(row, series, node, mean);
  });
}

function age(milliseconds) {
  if (milliseconds >= UNKNOWN_AGE_MS) return 'unknown';
  return milliseconds < 10000 ? `${whole.format(milliseconds)} ms` : `${whole.format(Math.round(milliseconds / 1000))} s`;
}

function reach(seconds) {
  if (!Number.isFinite(seconds)) return '–';
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${whole.format(Math.floor(seconds / 3600))} h`;
}

const stateOf = (node) => (node.state === 'ready' && node.is_sick ? 'has a warning' : node.state);

function showNode(row, series, node, writesPerSecond) {
  const known = isKnown(node);
  const cell = (name, value) => text(row.querySelector(`.${name}`), known ? value : '–');
  Object.assign(row.dataset, { node: node.name, kind: node.kind, state: stateOf(node), leader: node.is_leader });
  row.classList.toggle('gone', !known);
  row.title = `id ${node.id}`;
  text(row.querySelector('.branch'), node.depth ? `${'  '.repeat(node.depth - 1)}└ ` : '');
  text(row.querySelector('.name'), node.name || node.id);
  const kind = node.is_without_clients ? `${node.kind} without clients` : node.kind;
  text(row.querySelector('.kind'), node.is_partial ? `${kind} of some prefixes` : kind.replace('group', ''));
  text(row.querySelector('.state'), node.state === 'aside' ? 'quarantined' : stateOf(node));
  showFoldButton(row.querySelector('button'), node, () => showNodes(before));
  cell('version', node.version || '–');
  cell('lag', count(node.lag_revisions));
  // Nodes are sampled at different times while writes continue, so highlight only a lag of more than one second of
  // writes.
  const late = known ? node.lag_revisions / Math.max(1, writesPerSecond) : 0;
  row.querySelector('.lag').className = `number lag${late > 5 ? ' bad' : late > 1 ? ' warn' : ''}`;
  cell('heard', node.kind === 'gateway' ? '–' : age(node.core_age_ms));
  row.querySelector('.heard').className = `number heard${node.core_age_ms > 2000 ? ' warn' : ''}`;
  cell('streams', count(node.streams));
  cell('watchers', count(node.watchers));
  cell('behind', count(node.watchers_behind));
  if (node.rate !== null || !known) series.add(node.rate ?? 0);
  cell('rate', rate(series.now));
  series.draw(row.querySelector('svg'));
  const meter = row.querySelector('meter');
  meter.hidden = !known || !node.held_bytes_max;
  meter.value = node.held_bytes_max ? node.held_bytes / node.held_bytes_max : 0;
  meter.title = `${bytes(node.held_bytes)} of ${bytes(node.held_bytes_max)}`;
  text(row.querySelector('.held span'), known && node.held_bytes_max ? bytes(node.held_bytes) : '–');
  cell('window', reach(node.window_seconds));
  cell('keys', node.keys ? count(node.keys) : '–');
  cell('memory', node.resident_bytes ? bytes(node.resident_bytes) : '–');
  text(row.querySelector('.url'), node.kind === 'group' ? '' : node.client_url || 'none');
}

// Draws a bar list. Each row has a label, an optional link, a note, a value, and a bar scaled to the largest value.
function showBars(list, bars) {
  while (list.children.length > bars.length) list.lastElementChild.remove();
  while (list.children.length < bars.length) list.append(made('bar'));
  const largest = Math.max(1, ...bars.map((bar) => bar.value));
  bars.forEach(({ label, href, note, value }, at) => {
    const item = list.children[at];
    const link = item.querySelector('.label');
    text(link, label);
    link.title = label;
    if (href) link.href = href;
    text(item.querySelector('.note'), note);
    text(item.querySelector('b'), count(value));
    item.querySelector('i').style.width = `${(100 * value) / largest}%`;
  });
}

function showPrefixes(prefixes) {
  const bars = (prefixes || []).map(({ prefix, watchers }) => ({
    label: prefix || '(every key)', href: `ui/keys#prefix=${encodeURIComponent(prefix)}`, note: '', value: watchers,
  }));
  showBars($('prefixes'), bars);
  const hidden = 'Prefixes are shown on the client port of a cluster without users, where everybody may read every key.';
  text($('prefixes-note'), prefixes ? (bars.length ? '' : 'Nobody watches.') : hidden);
}

function showSlowest(slowest) {
  const bars = slowest.map(({ node, peer, range, backlog_revisions, held_bytes }) => ({
    label: range || node,
    note: [range ? node : '', peer ? `to ${peer}` : '', `${bytes(held_bytes)} buffered`].filter(Boolean).join(' · '),
    value: backlog_revisions,
  }));
  showBars($('slowest'), bars);
  text($('slowest-note'), bars.length ? 'Backlog of each stream, in revisions.' : 'All streams are up to date.');
}

function showChanges(was, is) {
  const [old, now] = [leaderOf(was), leaderOf(is)];
  if (was.leader !== is.leader) {
    if (now) note(`${now.name || now.id} leads${old ? `, after ${old.name || old.id}` : ''}`, true);
    else note('nobody leads', true);
  }
  const known = new Map(was.nodes.map((node) => [node.id, node]));
  for (const node of is.nodes) {
    const then = known.get(node.id);
    known.delete(node.id);
    const name = node.name || node.id;
    if (!then) note(`${node.kind} ${name} came`);
    else if (isKnown(then) && !isKnown(node)) note(`${node.kind} ${name} does not answer`, true);
    else if (!isKnown(then) && isKnown(node)) note(`${node.kind} ${name} answers again`);
    else if (then.state !== node.state && node.state === 'not ready') note(`${node.kind} ${name} is not ready`, true);
    else if (then.state !== node.state && node.state === 'aside') note(`${node.kind} ${name} is quarantined`, true);
  }
  for (const node of known.values()) note(`${node.kind} ${node.name || node.id} is gone`);
}

function note(what, isImportant = false) {
  const item = document.createElement('li');
  const time = document.createElement('time');
  time.textContent = new Date().toLocaleTimeString([], { hour12: false });
  item.classList.toggle('important', isImportant);
  item.append(time, what);
  $('changes').prepend(item);
  if ($('changes').children.length > CHANGES_MAX) $('changes').lastElementChild.remove();
}

// The event stream. Browsers reconnect automatically after a disconnect, but not after a rejected request or a silent
// stream.
let source = null;
let heard = performance.now();
let lostAt = null;
let hiddenAt = null;

function connect() {
  disconnect();
  heard = performance.now();
  source = new EventSource('ui/events');
  source.onmessage = (message) => {
    heard = performance.now();
    if (lostAt !== null) note('connected again');
    lostAt = null;
    $('link').classList.toggle('odd');
    showLink('live', 'live');
    show(JSON.parse(message.data));
  };
  source.onerror = () => lose();
}

function disconnect() {
  if (source) source.close();
  source = null;
}

function lose() {
  if (lostAt === null) {
    lostAt = performance.now();
    if (before) note('no answer from this node; trying again');
  }
  showVerdict('unknown', before ? 'This node doesn\'t answer, so the page is out of date' : 'This node doesn\'t answer');
  const seconds = Math.round((performance.now() - lostAt) / 1000);
  showLink('lost', `reconnecting${seconds > 1 ? `, ${seconds} s` : ''}`);
}

function showLink(state, words) {
  $('link').dataset.state = state;
  text($('link'), words);
  document.querySelector('main').classList.toggle('stale', state === 'lost' && before !== null);
}

setInterval(() => {
  if (document.hidden) {
    hiddenAt ??= performance.now();
    if (source && performance.now() - hiddenAt > HIDDEN_MAX_MS) disconnect();
    return;
  }
  hiddenAt = null;
  if (lostAt !== null) lose();
  const isRefused = source && source.readyState === EventSource.CLOSED;
  const isSilent = performance.now() - heard > SILENCE_MAX_MS;
  if (!source || isSilent || (isRefused && performance.now() - heard > 2000)) {
    if (source) lose();
    connect();
  }
}, 1000);
document.addEventListener('visibilitychange', () => { if (!document.hidden && !source) connect(); });

note('opened');
connect();
