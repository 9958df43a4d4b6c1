// The top of the page, which says whether all is well, and the tiles about the members' stores.

const FINDINGS_SHOWN_MAX = 12;

function showHealth(findings) {
  const shown = findings.slice(0, FINDINGS_SHOWN_MAX);
  const list = $('health').querySelector('ul');
  while (list.children.length > shown.length) list.lastElementChild.remove();
  while (list.children.length < shown.length) list.append(made('finding'));
  shown.forEach(({ is_serious, nodes, summary, remedy, section, anchor }, at) => {
    const item = list.children[at];
    item.classList.toggle('serious', is_serious);
    text(item.querySelector('b'), nodes && `${nodes}:`);
    text(item.querySelector('.summary'), summary);
    text(item.querySelector('.remedy'), remedy);
    text(item.querySelector('a'), section ? `Runbook: ${section}` : 'Runbook');
    item.querySelector('a').href = `ui/runbook#${anchor}`;
  });
  const serious = findings.filter((finding) => finding.is_serious).length;
  const warnings = findings.length - serious;
  const counts = [serious && plural(serious, 'problem'), warnings && plural(warnings, 'warning')].filter(Boolean).join(' and ');
  const rest = findings.length > shown.length ? '; tailwater status lists them all' : '';
  if (findings.length) showVerdict(serious ? 'serious' : 'warning', counts + rest);
  else showVerdict('well', 'All is well');
}

function showVerdict(state, words) {
  $('health').dataset.state = state;
  text($('health').querySelector('h2'), words);
}

const milliseconds = (n) => (n < 1000 ? `${n.toFixed(n < 10 ? 1 : 0)} ms` : `${(n / 1000).toFixed(1)} s`);

// Returns the member with the highest mean since the last frame, in milliseconds. `number` and `micros` name two totals.
function slowest(members, earlier, number, micros) {
  const means = members.map(({ id, name, store }) => {
    const then = earlier.get(id)?.store;
    const done = then ? store[number] - then[number] : 0;
    return done > 0 ? { name, mean: (store[micros] - then[micros]) / done / 1000 } : null;
  });
  return means.filter(Boolean).sort((a, b) => b.mean - a.mean)[0];
}

// `earlier` has the nodes of the last frame, by ID.
function showStores(frame, earlier) {
  const members = frame.nodes.filter((node) => node.store);
  const share = ({ store }) => (store.quota_bytes ? store.bytes / store.quota_bytes : 0);
  const fullest = members.sort((a, b) => share(b) - share(a))[0];
  if (fullest) {
    const quota = fullest.store.quota_bytes;
    const note = quota ? `${Math.round(100 * share(fullest))} % of the quota of ${bytes(quota)}, at ${fullest.name}` : 'without a quota';
    showTile('size', fullest.store.bytes, (_, now) => bytes(now), note);
  } else {
    showTile('size', null, () => '–', 'no member reports it');
  }
  const write = slowest(members, earlier, 'writes', 'write_micros');
  const sync = slowest(members, earlier, 'syncs', 'sync_micros');
  const note = sync ? `a disk sync takes ${milliseconds(sync.mean)}, at ${sync.name}` : 'nothing is being written';
  showTile('latency', write?.mean ?? 0, () => (write ? milliseconds(write.mean) : '–'), note);
}
