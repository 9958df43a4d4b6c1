// The key browser as somebody uses it who looks for a key; run.sh says what is needed.
'use strict';

const assert = require('node:assert');
const { writeFileSync } = require('node:fs');
const path = require('node:path');
const { run } = require('./run.js');
const { Store } = require('./store.js');

const HTML_KEY = '/html/<img src=x onerror="window.isRun=1">&amp;';
const HTML_VALUE = '<script>window.isRun=1</script><b id="bold">bold</b><img src=x onerror="window.isRun=1">';
const BIG_VALUE_BYTES = 1_400_000;
const MANY = 250;

// A protobuf field of bytes, shorter than 128.
const field = (number, content) => Buffer.concat([Buffer.from([number << 3 | 2, Buffer.byteLength(content)]), Buffer.from(content)]);
const POD = Buffer.concat([Buffer.from('k8s\0'), field(1, Buffer.concat([field(1, 'v1'), field(2, 'Pod')])),
  field(2, field(1, Buffer.concat([field(1, 'web-0'), field(3, 'default')])))]);

async function fill(store) {
  await store.put(HTML_KEY, HTML_VALUE);
  await store.put(Buffer.from('/bytes/\xff\x00\\', 'latin1'), Buffer.from([0, 1, 254]));
  await store.put('/json', '{"n":12345678901234567890,"a":[{},"x,y"],"n":1}');
  await store.put('/registry/pods/default/web-0', POD);
  await store.put('/big', 'x'.repeat(BIG_VALUE_BYTES));
  await store.put('/kept', 'first');
  await store.put('/kept', 'second');
  await store.remove('/kept');
  await store.put('/kept', 'third');
  for (let at = 0; at < MANY; at += 1) await store.put(`/many/${String(at).padStart(4, '0')}`, `${at}`);
}

const rows = (list) => `JSON.stringify([...document.querySelectorAll('#${list} li')].map((row) => [...row.querySelectorAll('span')].map((part) => part.textContent)))`;
const value = 'document.getElementById("value").textContent';

class Page {
  constructor(tab) { this.tab = tab; }

  async open(origin, fragment = '') {
    await this.tab.send('Page.navigate', { url: 'about:blank' });
    await this.tab.send('Page.navigate', { url: `${origin}/ui/keys${fragment}` });
  }

  // Clicks the first of these elements that has this text.
  click(elements, label = '') {
    return this.tab.evaluate(`[...document.querySelectorAll(${JSON.stringify(elements)})].find((each) => each.textContent.includes(${JSON.stringify(label)})).click()`);
  }

  until(what, condition) { return this.tab.until(what, condition); }

  async rows(list) { return JSON.parse(await this.tab.evaluate(rows(list))); }

  go(fragment) { return this.tab.evaluate(`location.hash = ${JSON.stringify(fragment)}`); }

  async openKey(fragment, shown) {
    await this.go(fragment);
    await this.until(`the value behind ${fragment}`, `${value}.includes(${JSON.stringify(shown)})`);
    return this.tab.evaluate(value);
  }

  async picture(name, ...how) { writeFileSync(path.join(process.env.PICTURES, name), await this.tab.picture(...how)); }
}

async function lists(page, origin) {
  await page.open(origin);
  await page.until('all folders', 'document.querySelectorAll("#entries li").length === 7 && /As of/.test(document.getElementById("entries-note").textContent)');
  assert.deepStrictEqual((await page.rows('entries')).filter(([, note]) => note.includes('key')),
    [['/bytes/', '1 key'], ['/html/', '1 key'], ['/many/', `${MANY} keys`], ['/registry/', '1 key']]);
  await page.click('#entries a', '/many/');
  await page.until('the first page', 'document.querySelectorAll("#entries li").length === 100 && !document.getElementById("entries-more").hidden');
  assert.strictEqual(await page.tab.evaluate('document.getElementById("entries-more").textContent'), `Show more (${MANY - 100} keys left)`);
  await page.click('#entries-more');
  await page.until('the second page', 'document.querySelectorAll("#entries li").length === 200');
  await page.click('#crumbs a', 'all keys');
  await page.until('all folders again', 'document.querySelectorAll("#entries li").length === 7');
}

async function shows(page) {
  await page.click('#entries a', '/html/');
  await page.until('the key with HTML', 'document.querySelector("#entries li a").textContent.includes("<img")');
  await page.click('#entries a', '<img');
  await page.until('its value', `${value} === ${JSON.stringify(HTML_VALUE)}`);
  assert.strictEqual(await page.tab.evaluate('document.getElementById("entry-title").textContent'), HTML_KEY);
  assert.strictEqual(await page.tab.evaluate('document.querySelectorAll("img, b, #bold").length + document.scripts.length + (window.isRun ?? 0)'), 1);

  await page.go('#prefix=/bytes/');
  await page.until('the key that is not UTF-8', String.raw`document.querySelector("#entries .label")?.textContent === "\\xff\\x00\\\\"`);
  await page.click('#entries a', 'xff');
  await page.until('its bytes', `${value}.startsWith('000000  00 01 fe')`);

  assert.strictEqual(await page.openKey('#key=/json', '12345'), '{\n  "n": 12345678901234567890,\n  "a": [\n    {},\n    "x,y"\n  ],\n  "n": 1\n}');
  assert.strictEqual(await page.openKey('#key=/registry/pods/default/web-0', 'Pod'),
    'apiVersion: v1\nkind: Pod\nmetadata:\n  name: "web-0"\n  namespace: "default"');
  const big = await page.openKey('#key=/big', 'xxx');
  assert.ok(big.length < 100_000, `${big.length} letters of a big value are shown`);
  assert.match(await page.tab.evaluate('document.getElementById("value-more").textContent'), /^Show more \(1\.\d MiB left\)$/);
}

async function tellsHistory(page, store) {
  await page.openKey('#key=/kept', 'third');
  await page.click('#history-more');
  await page.until('all revisions', 'document.getElementById("history-note").textContent === "That is all of them."');
  assert.deepStrictEqual((await page.rows('history')).map(([, note]) => note), ['version 1', 'deleted', 'version 2', 'version 1']);
  await page.click('#history a', 'deleted');
  await page.until('what was deleted', `${value} === 'second'`);
  const revision = await store.put('/kept', 'fourth');
  await store.call('kv/compaction', { revision });
  await page.openKey('#key=/json', '12345');
  await page.openKey('#key=/kept', 'fourth');
  await page.click('#history-more');
  await page.until('the rest', 'document.getElementById("history-note").textContent === "Earlier revisions are compacted."');
  assert.strictEqual((await page.rows('history')).length, 1);
}

async function watches(page, store) {
  await page.go('#prefix=/live/');
  await page.until('an empty folder', '/No key/.test(document.getElementById("entries-note").textContent)');
  await page.click('#watch');
  await page.until('the watch', '/Watching/.test(document.getElementById("live-note").textContent)');
  await store.put('/elsewhere', 'x');
  await store.put('/live/<b>', 'seen');
  await store.remove('/live/<b>');
  await page.until('both changes', 'document.querySelectorAll("#changes li").length === 2');
  assert.deepStrictEqual((await page.rows('changes')).map(([key, note]) => [key, note.split(' · ')[0]]), [['/live/<b>', 'deleted'], ['/live/<b>', '4 B']]);
  await Promise.all(Array.from({ length: 300 }, (_, at) => store.put(`/live/${at}`, 'x'.repeat(1000))));
  await page.until('all of them counted', '/^302 changes, of which 252 earlier/.test(document.getElementById("live-note").textContent)');
  assert.strictEqual((await page.rows('changes')).length, 50);
}

async function asksForRights(page, store, origin) {
  await store.call('auth/user/add', { name: 'root', password: 'r' });
  await store.call('auth/user/add', { name: 'reader', password: 'secret' });
  await store.call('auth/role/add', { name: 'root' });
  await store.call('auth/role/add', { name: 'many' });
  const [key, end] = ['/many/', '/many0'].map((text) => Buffer.from(text).toString('base64'));
  await store.call('auth/role/grant', { name: 'many', perm: { permType: 'READ', key, range_end: end } });
  await store.call('auth/user/grant', { user: 'root', role: 'root' });
  await store.call('auth/user/grant', { user: 'reader', role: 'many' });
  await store.call('auth/enable', {});

  await page.open(origin);
  const logIn = async (password) => {
    await page.until('the login', '!document.getElementById("login").hidden');
    await page.tab.evaluate(`Object.assign(document.querySelector('[name=user]'), { value: 'reader' }); document.querySelector('[name=password]').value = '${password}'`);
    await page.click('#login button');
  };
  await logIn('wrong');
  await page.until('the refusal', '/invalid user ID or password/.test(document.getElementById("login-note").textContent)');
  await logIn('secret');
  await page.until('what is allowed', 'document.querySelector("#notice li")?.textContent === "/many/…"');
  assert.match(await page.tab.evaluate('document.querySelector("#notice p").textContent'), /^reader may not read this/);
  await page.click('#notice a', '/many/');
  await page.until('the allowed keys', 'document.querySelectorAll("#entries li").length === 100 && document.getElementById("notice").hidden');
  assert.strictEqual(await page.tab.evaluate('localStorage.length + sessionStorage.length + document.cookie.length'), 0);
  await page.tab.send('Page.reload');
  await page.until('that a reload forgets the login', '!document.getElementById("login").hidden && !document.querySelector("#entries li")');
}

async function main(cluster, browser) {
  await cluster.startMembers('one');
  const [store, origin] = [new Store(cluster.port('one')), `http://127.0.0.1:${cluster.port('one')}`];
  await fill(store);
  const page = new Page(await browser.open());
  await lists(page, origin);
  await shows(page);
  await tellsHistory(page, store);
  await watches(page, store);

  await page.openKey('#prefix=/&key=/json', '12345');
  await page.picture('keys-light.png', 'light', 1440, 900);
  await page.picture('keys-dark.png', 'dark', 1440, 900);
  for (const [fragment, name] of [['#prefix=/', 'list'], ['#prefix=/&key=/registry/pods/default/web-0', 'value'], ['#prefix=/html/', 'html']]) {
    await page.go(fragment);
    for (const width of [360, 430]) {
      await page.picture(`keys-${name}-${width}.png`, 'light', width, 800);
      assert.ok(await page.tab.evaluate('document.documentElement.scrollWidth') <= width, `${name} is wider than ${width}`);
    }
  }
  await page.tab.resize(1440, 1000);

  // The port for metrics has no API, and says where that is.
  await page.open(`http://127.0.0.1:${cluster.nodes.get('one').metrics}`, '#prefix=/many/');
  await page.until('the way to the keys', `document.querySelector('#notice a')?.href === '${origin}/ui/keys#prefix=/many/'`);
  await asksForRights(page, store, origin);
  assert.deepStrictEqual(page.tab.complaints.filter((text) => !/status of 40[034]/.test(text)), []);
}

run('the key browser', main);
