'use strict';
// Shows one key's value and revisions. The value is fetched when the key is opened.

const VALUE_LETTERS_MAX = 1 << 16; // characters shown initially
const REVISIONS_MAX = 20; // shown at a time
const DELETIONS_MAX = 1000;

const reader = new Latest($('entry-facts'));
const historian = new Latest($('history-note'));
// The open key, its value, the display format and the maximum length to show.
let opened = null;
let revisions = null;

function showEntry(key, revision) {
  const isSame = opened?.key === key;
  opened = { key, value: null, format: null, max: VALUE_LETTERS_MAX };
  text($('entry-title'), short(readable(key)));
  $('entry-title').title = readable(key);
  text($('entry-facts'), 'Reading …');
  if (!isSame) forgetHistory();
  showValue();
  reader.start(async (signal) => {
    const { kvs: [kv] = [], header } = await range({ key: btoa(key), revision }, signal);
    const at = `revision ${whole.format(revision || header.revision)}`;
    if (!kv) {
      text($('entry-facts'), `There is no such key at ${at}.`);
      return;
    }
    opened.value = toBytes(atob(kv.value ?? ''));
    const facts = [bytes(opened.value.length), `written at revision ${whole.format(kv.mod_revision)}`,
      `created at ${whole.format(kv.create_revision)}`, `version ${whole.format(kv.version)}`];
    if (kv.lease) facts.push(`lease ${BigInt(kv.lease).toString(16)}`);
    text($('entry-facts'), `${revision ? `As it was at ${at}: ` : ''}${facts.join(' · ')}`);
    showValue();
  });
}

function closeEntry() {
  reader.stop();
  forgetHistory();
  opened = null;
}

function showValue() {
  const { value, max } = opened;
  const fitting = value ? Object.keys(formats).filter((name) => formats[name].fits(value)) : [];
  opened.format ??= fitting[0];
  $('formats').replaceChildren(...fitting.map((name) => {
    const button = document.createElement('button');
    button.type = 'button';
    button.setAttribute('aria-pressed', name === opened.format);
    button.onclick = () => { Object.assign(opened, { format: name, max: VALUE_LETTERS_MAX }); showValue(); };
    text(button, name);
    return button;
  }));
  const [letters, shown] = value ? formats[opened.format].write(value, max) : ['', 0];
  text($('value'), letters);
  $('value').hidden = !value;
  $('value-more').hidden = !value || shown >= value.length;
  text($('value-more'), `Show more (${bytes(value ? value.length - shown : 0)} left)`);
}

function showMoreOfValue() {
  opened.max += VALUE_LETTERS_MAX * 4;
  showValue();
}

function forgetHistory() {
  historian.stop();
  revisions = null;
  $('history').replaceChildren();
  text($('history-note'), '');
  text($('history-more'), 'Show revisions');
  $('history-more').hidden = false;
}

function showRevisions() {
  const { key } = opened;
  $('history-more').hidden = true;
  text($('history-note'), 'Reading …');
  historian.start(async (signal) => {
    // Another key may be opened during any wait, and then owns `revisions` and the list.
    if (!revisions) {
      const deleted = await deletions(key, signal);
      if (signal.aborted) return;
      revisions = revisionsOf(key, deleted);
    }
    for (let shown = 0; shown < REVISIONS_MAX; shown += 1) {
      const { value, done } = await revisions.next();
      if (signal.aborted) return;
      if (done) {
        text($('history-note'), value);
        return;
      }
      // A deletion links to the value before it.
      const { revision, version } = value;
      const row = addRow($('history'), `revision ${whole.format(revision)}`, version ? `version ${whole.format(version)}` : 'deleted',
        { prefix: listing.prefix, key, revision: version ? revision : revision - 1 });
      row.classList.toggle('deleted', !version);
    }
    text($('history-note'), '');
    text($('history-more'), 'Show earlier revisions');
    $('history-more').hidden = false;
  });
}

// Yields a key's revisions, newest first, without values. Returns a message that explains why the list ends.
async function* revisionsOf(key, deleted) {
  let at = 0;
  try {
    for (;;) {
      const { kvs: [kv] = [] } = await range({ key: btoa(key), revision: at, keys_only: true });
      const revision = kv ? Number(kv.mod_revision) : deleted.findLast((deletion) => !at || deletion <= at);
      if (!revision) return 'That is all of them.';
      yield { revision, version: kv?.version };
      at = revision - 1;
      if (!at) return 'That is all of them.';
    }
  } catch (fault) {
    if (!fault.isCompacted) throw fault;
    return 'Earlier revisions are compacted.';
  }
}

// Returns the revisions that deleted a key, in order. Only a watch reports deletions, so this runs one until it has
// caught up.
async function deletions(key, signal, from = 1) {
  const found = [];
  const create = { create_request: { key: btoa(key), start_revision: from, filters: ['NOPUT'] } };
  const requests = [create, { progress_request: {} }];
  for await (const answer of answers('watch', requests, signal)) {
    if (answer.compact_revision) return deletions(key, signal, Number(answer.compact_revision));
    found.push(...(answer.events ?? []).map((event) => Number(event.kv.mod_revision)));
    found.splice(0, found.length - DELETIONS_MAX);
    if (!answer.created && !answer.events) break;
  }
  return found;
}
