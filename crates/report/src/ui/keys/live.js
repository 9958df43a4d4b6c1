'use strict';
// Watches a prefix and shows its changes live.

const CHANGES_SHOWN_MAX = 50;
const DRAWN_EVERY_MS = 250;
const RETRY_MS = 1000;
// Limits a busy watch to about half of the page's time. The node keeps the backlog and sends larger batches.
const BUSY_MAX_MS = 15;

const watcher = new Latest($('live-note'));
const pause = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });
let isWatching = false;
let live = null;

function watchPrefix(prefix) {
  watcher.stop();
  live = { prefix, next: 0, seen: 0, missed: '', newest: [], isDrawn: true };
  $('changes').replaceChildren();
  text($('live-note'), isWatching ? 'Connecting …' : '');
  if (isWatching) watcher.start((signal) => watchOn(live, signal));
}

// Changes that were already received stay visible after the watch is stopped.
function toggleWatch() {
  isWatching = !isWatching;
  $('watch').setAttribute('aria-pressed', isWatching);
  text($('watch'), isWatching ? 'Stop' : 'Watch');
  if (isWatching) watchPrefix(live.prefix);
  else watcher.stop();
}

// Watches until aborted. After a disconnect, resumes where it left off.
async function watchOn(watch, signal) {
  while (!signal.aborted) {
    try {
      await follow(watch, signal);
    } catch (fault) {
      if (fault.code !== UNAVAILABLE) throw fault;
    }
    if (!signal.aborted) text($('live-note'), 'Cut off. Connecting again …');
    await pause(RETRY_MS);
  }
}

async function follow(watch, signal) {
  const create = { key: btoa(watch.prefix || '\0'), range_end: btoa(endOf(watch.prefix)), start_revision: watch.next };
  let begun = performance.now();
  for await (const { header, events = [], created, compact_revision: compacted } of answers('watch', [{ create_request: create }], signal)) {
    if (compacted) {
      watch.missed = ` Changes before revision ${whole.format(compacted)} were compacted before they came.`;
      watch.next = Number(compacted);
      return;
    }
    if (created) watch.next ||= Number(header.revision) + 1;
    for (const { kv } of events.slice(-1)) watch.next = Number(kv.mod_revision) + 1;
    watch.seen += events.length;
    watch.newest = [...events.slice(-CHANGES_SHOWN_MAX).map(changeOf).reverse(), ...watch.newest].slice(0, CHANGES_SHOWN_MAX);
    drawSoon(watch);
    if (performance.now() - begun > BUSY_MAX_MS) {
      await pause(BUSY_MAX_MS);
      begun = performance.now();
    }
  }
}

const changeOf = ({ type, kv }) => ({
  at: new Date(),
  key: atob(kv.key),
  revision: Number(kv.mod_revision),
  isDeleted: type === 'DELETE',
  size: Math.floor(((kv.value ?? '').replace(/=+$/, '').length * 3) / 4),
});

function drawSoon(watch) {
  if (!watch.isDrawn) return;
  watch.isDrawn = false;
  setTimeout(() => {
    watch.isDrawn = true;
    if (watch === live && isWatching) drawChanges(watch);
  }, DRAWN_EVERY_MS);
}

function drawChanges({ prefix, newest, seen, missed }) {
  $('changes').replaceChildren();
  for (const { at, key, revision, isDeleted, size } of newest) {
    const note = `${isDeleted ? 'deleted' : bytes(size)} · ${at.toLocaleTimeString([], { hour12: false })}`;
    // A deletion links to the value before it.
    const row = addRow($('changes'), readable(key), note, { prefix, key, revision: isDeleted ? revision - 1 : revision });
    row.classList.toggle('deleted', isDeleted);
  }
  const more = seen - newest.length;
  text($('live-note'), `${seen ? `${plural(seen, 'change')}${more ? `, of which ${whole.format(more)} earlier ones are not shown` : ''}.` : 'Watching. Nothing has changed yet.'}${missed}`);
}
