// The pages of other sites, and our own behind a proxy, with the headers that a real browser sends; run.sh says what is needed.
'use strict';

const assert = require('node:assert');
const { execFileSync } = require('node:child_process');
const { readFileSync } = require('node:fs');
const http = require('node:http');
const https = require('node:https');
const net = require('node:net');
const path = require('node:path');
const { freePort } = require('./cluster.js');
const { run } = require('./run.js');
const { Store } = require('./store.js');

const CERTIFICATE = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy.test -keyout key -out cert';
const PUT = JSON.stringify({ key: btoa('/from-a-page') });

// Serves an empty page at `/`, and passes all else on to the node. `headers` replace the browser's. Returns its port.
async function proxy(server, port, headers = {}) {
  server.on('request', (request, response) => {
    if (request.url === '/') return response.end('<!doctype html>');
    const options = { host: '127.0.0.1', port, path: request.url, method: request.method, headers: { ...request.headers, ...headers } };
    const passed = http.request(options, (answer) => answer.pipe(response.writeHead(answer.statusCode, answer.headers)));
    return request.pipe(passed.on('error', () => response.destroy()));
  });
  server.on('upgrade', (request, socket) => {
    const node = net.connect(port, '127.0.0.1');
    const lines = Object.entries(request.headers).map(([name, value]) => `${name}: ${value}\r\n`);
    node.write(`GET ${request.url} HTTP/1.1\r\n${lines.join('')}\r\n`);
    for (const [from, to] of [[socket, node], [node, socket]]) from.unref().on('error', () => to.destroy()).pipe(to);
  });
  await new Promise((resolve) => { server.unref().listen(0, '127.0.0.1', resolve); });
  return server.address().port;
}

async function main(cluster, browser) {
  const [port, peer] = [await freePort(), `http://127.0.0.1:${await freePort()}`];
  cluster.spawn({ name: 'one', client: port, metrics: await freePort() },
    [`--data-dir=${path.join(cluster.home, 'one')}`, `--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`]);
  await cluster.ready(['one']);
  const store = new Store(port);
  await store.put('/colour', 'blue');

  const tab = await browser.open();
  const visit = async (url) => {
    await tab.send('Page.navigate', { url });
    await tab.until(url, `location.href === '${url}' && document.readyState === 'complete'`);
  };
  const status = (url, options) => tab.evaluate(`fetch('${url}', ${JSON.stringify(options)}).then((response) => response.status)`);
  const opens = (site) => tab.evaluate(`new Promise((resolve) => {
    Object.assign(new WebSocket('${site}/v3/watch'), { onopen: () => resolve(true), onerror: () => resolve(false) }); })`);

  // For the node, a proxy that keeps `Host` looks like a name that has been rebound to it.
  const other = `http://other.test:${await proxy(http.createServer(), port)}`;
  await visit(`${other}/`);
  await status(`http://127.0.0.1:${port}/v3/kv/put`, { method: 'POST', body: PUT, mode: 'no-cors' });
  assert.equal(await status('/v3/kv/put', { method: 'POST', body: PUT }), 403);
  for (const headers of [{}, { 'Accept-Language': '', 'User-Agent': 'curl', 'Sec-Fetch-Mode': 'cors' }]) {
    assert.equal(await status('/status', { headers }), 403);
  }
  assert.deepEqual([await opens(other), await opens(`ws://127.0.0.1:${port}`)], [false, false]);
  assert.equal((await store.call('kv/range', JSON.parse(PUT))).kvs, undefined);

  execFileSync('openssl', CERTIFICATE.split(' '), { cwd: cluster.home, stdio: 'pipe' });
  const [cert, key] = ['cert', 'key'].map((name) => readFileSync(path.join(cluster.home, name)));
  await tab.send('Security.setIgnoreCertificateErrors', { ignore: true });
  for (const headers of [{}, { host: 'upstream' }]) {
    const own = `https://proxy.test:${await proxy(https.createServer({ cert, key }), port, headers)}`;
    await visit(`${own}/ui/keys#prefix=/`);
    await tab.until('the keys', "document.getElementById('entries').textContent.includes('colour')");
    await visit(`${own}/`);
    assert.ok(await opens(own));
  }
  await tab.close();
}

run('the pages of other sites', main);
