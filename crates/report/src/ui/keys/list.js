'use strict';
// Lists the keys under a prefix, one page at a time. Keys with a further slash are collapsed into a folder and skipped.
// Each response counts the remaining keys, so a folder's size is the difference between two counts.

const PAGE_MAX = 100; // rows added at a time
const KEYS_ASKED_MAX = 100;

const lister = new Latest($('entries-note'));
let listing = null;

class Listing {
  constructor(prefix, isFlat) {
    Object.assign(this, { prefix, isFlat, next: prefix || '\0', end: endOf(prefix), folder: null, rows: 0 });
  }

  // Returns the folder that contains this key, or `null` if the key is directly under the prefix.
  folderOf(key) {
    // A leading slash doesn't count as a folder.
    const slash = this.isFlat ? -1 : key.indexOf('/', this.prefix.length || 1);
    return slash < 0 ? null : key.slice(0, slash + 1);
  }

  // Adds a page of rows.
  async more(signal) {
    const rowsMax = this.rows + PAGE_MAX;
    let [limit, revision, left] = [KEYS_ASKED_MAX, 0, 0];
    do {
      const { header, count: all = 0, kvs = [] } = await this.ask({ limit, revision }, signal);
      // Read the whole page at one revision, so that the counts are comparable.
      revision ||= header.revision;
      left = Number(all);
      for (const kv of kvs) {
        this.add(kv, left);
        left -= 1;
      }
      // Request fewer keys after hitting a folder, since all of its keys produce just one row.
      limit = this.folder ? Math.max(2, limit >> 2) : Math.min(KEYS_ASKED_MAX, limit * 4);
    } while (left > 0 && this.rows < rowsMax);
    if (this.folder && left > 0) left = Number((await this.ask({ count_only: true, revision }, signal)).count ?? 0);
    this.closeFolder(left);
    return { left, revision };
  }

  ask(request, signal) {
    return range({ key: btoa(this.next), range_end: btoa(this.end), keys_only: true, ...request }, signal);
  }

  // `left` is the number of remaining keys, including this one.
  add(kv, left) {
    const key = atob(kv.key);
    if (this.folder && key.startsWith(this.folder.prefix)) return;
    this.closeFolder(left);
    const folder = this.folderOf(key);
    this.next = folder ? endOf(folder) : `${key}\0`;
    this.rows += 1;
    const name = readable((folder ?? key).slice(this.prefix.lastIndexOf('/') + 1)) || readable(key);
    const row = addRow($('entries'), name, folder ? '…' : `revision ${whole.format(kv.mod_revision)}`,
      folder ? { prefix: folder } : { prefix: this.prefix, key });
    row.title = readable(folder ?? key);
    if (folder) this.folder = { prefix: folder, left, row };
    else row.opens = key;
  }

  closeFolder(left) {
    if (this.folder) text(this.folder.row.querySelector('.note'), plural(Math.max(1, this.folder.left - left), 'key'));
    this.folder = null;
  }
}

function addRow(list, label, note, place) {
  const row = made('row');
  text(row.querySelector('.label'), short(label));
  text(row.querySelector('.note'), note);
  row.firstElementChild.href = linkTo(place);
  list.append(row);
  return row;
}

function showList(prefix, isFlat) {
  listing = new Listing(prefix, isFlat);
  $('entries').replaceChildren();
  showCrumbs(prefix);
  showMore();
}

function showMore() {
  const shown = listing;
  $('entries-more').hidden = true;
  text($('entries-note'), 'Reading …');
  lister.start(async (signal) => {
    const { left, revision } = await shown.more(signal);
    text($('entries-note'), shown.rows ? `As of revision ${whole.format(revision)}.` : 'No keys have this prefix.');
    text($('entries-more'), `Show more (${plural(left, 'key')} left)`);
    $('entries-more').hidden = !left;
    markOpened();
  });
}

// Shows breadcrumbs: a link to each folder in the prefix.
function showCrumbs(prefix) {
  const folders = prefix.match(/^\/?[^/]*\/?|[^/]*\/|[^/]+$/g)?.filter(Boolean) ?? [];
  const links = ['', ...folders].map((folder, at) => {
    const link = document.createElement('a');
    link.href = linkTo({ prefix: folders.slice(0, at).join('') });
    text(link, folder ? short(readable(folder)) : 'all keys');
    return link;
  });
  $('crumbs').replaceChildren(...links);
}

// Marks the key that is open.
function markOpened() {
  for (const row of $('entries').children) row.firstElementChild.toggleAttribute('aria-current', opened !== null && row.opens === opened.key);
}
