'use strict';
// The URL fragment holds the page state: the prefix, the open key and its revision. The browser never sends the
// fragment to a server.

const ROLES_MAX = 20;

function place() {
  const given = new URLSearchParams(location.hash.slice(1));
  const key = given.has('key') ? parsed(given.get('key')) : null;
  const prefix = given.has('prefix') ? parsed(given.get('prefix')) : (key ?? '').replace(/[^/]*$/, '');
  return { prefix, key, revision: Number(given.get('revision')) || 0, isFlat: given.has('flat') };
}

function linkTo({ prefix, key = '', revision = 0, isFlat = $('flat').checked }) {
  const parts = Object.entries({ prefix: readable(prefix), key: readable(key), revision: revision || '', flat: isFlat ? 'true' : '' });
  const given = parts.filter(([name, value]) => value || name === 'prefix');
  return `#${given.map(([name, value]) => `${name}=${encodeURIComponent(value).replaceAll('%2F', '/')}`).join('&')}`;
}

function route() {
  const { prefix, key, revision, isFlat } = place();
  $('notice').hidden = true;
  $('login').hidden = true;
  $('who').hidden = !user;
  text($('who').firstElementChild, user?.name ?? '');
  $('prefix').value = readable(prefix);
  $('flat').checked = isFlat;
  document.title = `${short(readable(key ?? prefix)) || 'Keys'} · tailwater`;
  if (listing?.prefix !== prefix || listing.isFlat !== isFlat) {
    showList(prefix, isFlat);
    watchPrefix(prefix);
  }
  $('entry').hidden = key === null;
  document.body.classList.toggle('opened', key !== null);
  $('back').href = linkTo({ prefix });
  if (key === null) closeEntry();
  else showEntry(key, revision);
  markOpened();
}

// Reloads all data.
function refresh() {
  listing = null;
  opened = null;
  route();
}

async function showFault(fault) {
  if (!(fault instanceof Fault)) throw fault;
  if (fault.wantsLogin) {
    showLogin(user ? 'The login has expired.' : '');
    return;
  }
  let [words, links] = [fault.message, []];
  if (fault.isDenied) [words, links] = await explainRights();
  if (fault.code === UNIMPLEMENTED) [words, links] = await explainAddress();
  text($('notice').querySelector('p'), words);
  $('notice').querySelector('ul').replaceChildren(...links.map(([label, href]) => {
    const [item, link] = [document.createElement('li'), document.createElement('a')];
    link.href = href;
    text(link, label);
    item.append(link);
    return item;
  }));
  $('notice').hidden = false;
}

// Explains a permission error, with links to the keys that the user's roles allow.
async function explainRights() {
  const denied = `${user?.name ?? 'This user'} may not read this.`;
  try {
    const { roles = [] } = await call('auth/user/get', { name: user.name });
    const granted = await Promise.all(roles.slice(0, ROLES_MAX).map((role) => call('auth/role/get', { role })));
    const links = granted.flatMap(({ perm = [] }) => perm).filter(({ permType }) => permType !== 'WRITE').map(linkToGranted);
    if (links.length) return [`${denied} These keys are allowed:`, links];
  } catch { /* Fall back to the general advice. */ }
  return [`${denied} No role of this user allows it to read keys; "etcdctl role grant-permission ROLE read --prefix=true PREFIX" does.`, []];
}

function linkToGranted({ key, range_end: rangeEnd }) {
  const [start, end] = [atob(key ?? '').replace(/^\0$/, ''), atob(rangeEnd ?? '')];
  if (!end) return [readable(start), linkTo({ prefix: start.replace(/[^/]*$/, ''), key: start })];
  const isPrefix = end === endOf(start);
  return [isPrefix ? (start ? `${readable(start)}…` : 'all keys') : `${readable(start)} to ${readable(end)}`, linkTo({ prefix: start })];
}

// Metrics ports and members without the gateway role don't serve the API, so link to the client URLs.
async function explainAddress() {
  const { node, members } = await (await fetch('../status')).json();
  // The URLs come from other machines. Allow only HTTP and HTTPS, because other schemes can run code.
  const urls = new Set([node, ...members].flatMap((known) => known.client_urls).filter((url) => /^https?:/i.test(url)));
  const links = [...urls].map((url) => [url, new URL(`/ui/keys${location.hash}`, url).href]);
  return ['Keys are not served at this address. They are at client URLs, unless --enable-grpc-gateway=false says otherwise:', links];
}

$('go').onsubmit = (event) => {
  event.preventDefault();
  const target = linkTo({ prefix: parsed($('prefix').value) });
  if (target === location.hash) refresh();
  else location.hash = target;
};
$('flat').onchange = () => { location.hash = linkTo({ prefix: listing.prefix }); };
$('watch').onclick = toggleWatch;
$('entries-more').onclick = showMore;
$('value-more').onclick = showMoreOfValue;
$('history-more').onclick = showRevisions;
$('again').onclick = refresh;
window.addEventListener('hashchange', route);
route();
