// Keeps the table short: the healthy fanouts of each source become one row, until the user unfolds it.

const UNFOLDED_FANOUTS_MAX = 20;
const SUMMED = ['streams', 'watchers', 'watchers_behind', 'held_bytes', 'held_bytes_max', 'resident_bytes', 'rate'];
const WORST = ['lag_revisions', 'core_age_ms', 'keys'];

// The IDs of the rows that the user has unfolded.
const unfolded = new Set();

// Returns the rows of the table, in order.
function fold(nodes) {
  const fanouts = nodes.filter((node) => node.kind === 'fanout');
  if (fanouts.length <= UNFOLDED_FANOUTS_MAX) return nodes;
  const healthy = fanouts.filter((node) => !node.is_sick);
  return nodes.flatMap((node) => {
    const group = healthy.includes(node) ? healthy.filter(({ parent }) => parent === node.parent) : [];
    if (group.length < 2) return [node];
    if (group[0] !== node) return [];
    const row = rowOf(group);
    return unfolded.has(row.id) ? [row, ...group.map((one) => ({ ...one, depth: one.depth + 1 }))] : [row];
  });
}

function rowOf(group) {
  const [{ parent, depth }] = group;
  const version = [...new Set(group.map((node) => node.version))].sort().join(', ');
  const row = { id: `below ${parent}`, name: plural(group.length, 'fanout'), kind: 'group', state: 'ready', is_leader: false, depth, version };
  for (const field of SUMMED) row[field] = group.reduce((total, node) => total + (node[field] ?? 0), 0);
  for (const field of WORST) row[field] = Math.max(...group.map((node) => node[field]));
  row.window_seconds = Math.min(...group.map((node) => node.window_seconds ?? Infinity));
  return row;
}

function showFoldButton(button, node, redraw) {
  button.hidden = node.kind !== 'group';
  if (button.hidden) return;
  text(button, unfolded.has(node.id) ? 'fold' : 'unfold');
  button.setAttribute('aria-expanded', unfolded.has(node.id));
  button.onclick = () => {
    if (!unfolded.delete(node.id)) unfolded.add(node.id);
    redraw();
  };
}
