// The page of the busiest clients and the largest prefixes; run.sh says what is needed.
'use strict';

const assert = require('node:assert');
const { execFileSync } = require('node:child_process');
const { writeFileSync } = require('node:fs');
const path = require('node:path');
const { run } = require('./run.js');
const { Store } = require('./store.js');

const HTML = '<img src=x onerror="window.isRun=1">&#';
const KIB = { pods: 600, events: 300, secrets: 150, configmaps: 90, nodes: 50, [HTML]: 30, leases: 4, roles: 1 };

async function main(cluster, browser) {
  await cluster.startMembers('one');
  const [store, tab] = [new Store(cluster.port('one')), await browser.open()];
  const shows = (id, words) => tab.until(`${words} in ${id}`, `document.getElementById('${id}').textContent.includes(${JSON.stringify(words)})`);
  const click = (label) => tab.evaluate(`[...document.querySelectorAll('#map a')].find((tile) => tile.title.startsWith(${JSON.stringify(label)})).click()`);
  for (const [kind, kib] of Object.entries(KIB)) {
    for (const name of kind === 'events' ? 'aaaa' : 'abca') await store.put(`/registry/${kind}/${name}`, 'x'.repeat(kib * 1024));
  }
  for (const quota of [['--prefix=/registry/pods/', '--bytes=2MiB', '--keys=3'], ['--for-user=*', '--watches=20']]) {
    execFileSync(cluster.binary, ['quota', 'set', ...quota, `--endpoints=127.0.0.1:${store.port}`]);
  }
  await tab.send('Page.navigate', { url: `http://127.0.0.1:${store.port}/ui/usage` });
  await shows('clients', '127.0.0.1');
  await shows('prefixes', '/registry/pods/');
  await shows('quotas', '/registry/pods/keys33full/registry/pods/bytes1.8 MiB2.0 MiB87%user *watches0200%');
  await shows('map-note', '22 keys');
  await click('/registry/');
  await shows('map', HTML);
  for (const [scheme, width] of [['light', 1280], ['dark', 390]]) {
    writeFileSync(path.join(process.env.PICTURES, `usage-${scheme}.png`), await tab.picture(scheme, width, 900));
    assert.strictEqual(await tab.evaluate('document.documentElement.scrollWidth'), width);
    const [pods, events] = await tab.evaluate('[...document.querySelectorAll("#map a")].map((tile) => tile.offsetWidth * tile.offsetHeight)');
    assert.ok(Math.abs(pods / events - 2) < 0.05, `the areas are ${pods} and ${events}`);
  }
  await click(HTML);
  await shows('map-note', '3 keys');
  await shows('crumbs', HTML);
  assert.deepStrictEqual([await tab.evaluate('window.isRun'), tab.complaints], [undefined, []]);

  for (const name of ['root', 'reader']) {
    await store.call('auth/user/add', { name, password: 'secret' });
    await store.call('auth/role/add', { name });
    await store.call('auth/user/grant', { user: name, role: name });
  }
  await store.call('auth/role/grant', { name: 'reader', perm: { key: btoa('/registry/events/'), range_end: btoa('/registry/events0') } });
  await store.call('auth/enable', {});
  const logIn = async (name) => {
    await tab.until('the login', '!document.getElementById("login").hidden');
    await tab.evaluate(`{ const form = document.getElementById('login'); form.user.value = '${name}'; form.password.value = 'secret'; form.requestSubmit(); }`);
  };
  await logIn('reader');
  await shows('top-note', 'Only root');
  await shows('map-note', 'may not read');
  assert.strictEqual(await tab.evaluate('document.querySelectorAll("td, #map a").length'), 0);
  await tab.evaluate('document.getElementById("prefix").value = "/registry/events/"; document.getElementById("go").requestSubmit()');
  await shows('map-note', '1 key,');
  await tab.evaluate('document.getElementById("logout").click()');
  await logIn('root');
  await shows('clients', 'reader');
}

run('the page of usage', main);
