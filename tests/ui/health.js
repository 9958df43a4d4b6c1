// The top of the page in a cluster that is healthy, has many fanouts, is full, and has no leader.
'use strict';

const assert = require('node:assert');
const { execFileSync } = require('node:child_process');
const { randomBytes } = require('node:crypto');
const { writeFileSync } = require('node:fs');
const path = require('node:path');
const { freePort } = require('./cluster.js');
const { run } = require('./run.js');

const FANOUTS = Number(process.env.FANOUTS ?? 24);

const state = 'document.getElementById("health").dataset.state';
const says = (pattern, id = 'health') => `${pattern}.test(document.getElementById('${id}').innerText)`;
const rows = (condition) => `document.querySelectorAll('#nodes tbody tr${condition}').length`;

async function main(cluster, browser) {
  cluster.memberFlags = ['--quota-backend-bytes=8MiB'];
  const members = await cluster.startMembers('m1', 'm2', 'm3');
  await cluster.startFanout('f1', members);
  const endpoints = `--endpoints=127.0.0.1:${cluster.port('f1')}`;
  const tailwater = (words, input) => execFileSync(cluster.binary, [...words, endpoints], { input, stdio: 'pipe' }).toString();
  const tab = await browser.open();
  const save = async (name) => writeFileSync(path.join(process.env.PICTURES, `health-${name}.png`), await tab.picture('light', 1440, 900));
  await tab.send('Page.navigate', { url: `http://127.0.0.1:${cluster.port('f1')}/ui` });

  cluster.load(['f1'], 'put', '--rate=20', '--seconds=600');
  await tab.until('that all is well', `${state} === 'well' && ${says(/All is well/)}`);
  await tab.until('the latencies', says(/[\d.]+ m?s\s+a disk sync takes [\d.]+ m?s, at m\d/, 'tile-latency'));
  await tab.until('the size', says(/% of the quota of 8.0 MiB/, 'tile-size'));
  await save('well');
  cluster.loads.pop().kill('SIGKILL');

  // One fanout is short of memory, and has a name that looks like markup.
  const name = '<script>window.hasRun=true</script>';
  cluster.spawn({ name: 'sick', client: await freePort(), metrics: await freePort() }, ['--roles=fanout', `--upstream=${members}`, `--name=${name}`, '--soft-memory-bytes=1MiB']);
  for (let at = 2; at < FANOUTS; at += 1) await cluster.startFanout(`f${at}`, members);
  await tab.until('all fanouts', says(new RegExp(`3 members, ${FANOUTS} fanouts$`), 'census'));
  await tab.until('a short table', `${rows('[data-kind=group]')} > 0 && ${rows('')} <= 7 && ${state} === 'warning'`);
  await tab.until('the sick fanout', `${rows('[data-state="has a warning"]')} === 1 && ${says(/<script>.*: this fanout needs about/)}`);
  assert.strictEqual(await tab.evaluate('document.querySelector(\'#nodes tr[data-state="has a warning"] .name\').textContent'), name);
  assert.deepStrictEqual(await tab.evaluate('[document.scripts.length, !!window.hasRun]'), [1, false]);
  await save('fanouts');
  const toggle = 'document.querySelectorAll("#nodes tr[data-kind=group] button").forEach((button) => button.click())';
  await tab.evaluate(toggle);
  await tab.until('the unfolded table', `${rows('[data-kind=fanout]')} === ${FANOUTS}`);
  await tab.evaluate(toggle);
  await cluster.kill('sick');
  // Filling the store would take long with more.
  for (let at = 24; at < FANOUTS; at += 1) await cluster.kill(`f${at}`);

  assert.throws(() => {
    for (let at = 0; at < 100; at += 1) tailwater(['put', `big/${at}`], randomBytes(400000).toString('base64'));
  }, /space exceeded/);
  await tab.until('the alarm', `${state} === 'serious' && ${says(/m1, m2, m3, .* more: NOSPACE is raised for m\d.*\s+delete keys/)}`);
  await tab.until('a short table beside the alarm', `${rows('')} <= 7`);
  await save('full');
  tailwater(['compact', String(JSON.parse(tailwater(['del', '', '--prefix', '-w', 'json'])).header.revision)]);
  await tab.until('the end of the alarm', `${state} === 'well'`);

  await Promise.all([cluster.kill('m1'), cluster.kill('m2')]);
  await tab.until('the lost quorum', `${says(/m1, m2: this member doesn't answer/)} && ${says(/m3.*: there is no leader/)}`);
  await save('no-leader');
  assert.strictEqual(await tab.evaluate('document.getElementById("elected").textContent'), '–');

  // One click leads from the problem to its steps, which fit a phone.
  await tab.resize(390, 844);
  await tab.evaluate('document.querySelector("#health li a").click()');
  await tab.until('the section of the runbook', 'document.querySelector(":target")?.textContent === "Loss of a majority"');
  await tab.until('its place', 'Math.abs(document.querySelector(":target").getBoundingClientRect().top) < 50');
  assert.strictEqual(await tab.evaluate('document.documentElement.scrollWidth'), 390);
  assert.deepStrictEqual(tab.complaints, []);
}

run('the health in /ui', main);
