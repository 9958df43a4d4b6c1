// The pages at a member that wants client certificates, as in docs/operating/tls-and-auth.md; run.sh says what is needed.
'use strict';

const assert = require('node:assert');
const { execFileSync } = require('node:child_process');
const { readFileSync } = require('node:fs');
const net = require('node:net');
const path = require('node:path');
const tls = require('node:tls');
const { freePort } = require('./cluster.js');
const { run } = require('./run.js');

const NEW_CERTIFICATE = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes';
const SIGNED = '-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1';

async function main(cluster, browser) {
  const file = (name) => path.join(cluster.home, name);
  const execute = (program, line) => execFileSync(program, line.trim().split(' '), { cwd: cluster.home, stdio: 'pipe' });
  for (const name of ['ca', 'server', 'root']) {
    execute('openssl', `${NEW_CERTIFICATE} -subj /CN=${name} -keyout ${name}.key -out ${name}.crt ${name === 'ca' ? '' : SIGNED}`);
  }
  const [port, peer] = [await freePort(), `http://127.0.0.1:${await freePort()}`];
  cluster.spawn({ name: 'one', scheme: 'https', client: port, metrics: await freePort() }, [`--data-dir=${file('one')}`,
    `--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`, '--bcrypt-cost=4', '--client-cert-auth',
    `--cert-file=${file('server.crt')}`, `--key-file=${file('server.key')}`, `--trusted-ca-file=${file('ca.crt')}`]);
  await cluster.ready(['one']);
  for (const line of ['put /colour blue', 'user add root:secret', 'user grant-role root root', 'auth enable']) {
    execute(cluster.binary, `${line} --endpoints=https://127.0.0.1:${port} --cacert=ca.crt --cert=root.crt --key=root.key`);
  }

  // Chromium takes certificates only from a database of the system. So a tunnel shows root's on each of its connections.
  const [ca, cert, key] = ['ca.crt', 'root.crt', 'root.key'].map((name) => readFileSync(file(name)));
  const tunnel = net.createServer((plain) => {
    const secure = tls.connect({ host: '127.0.0.1', port, ca, cert, key });
    for (const [from, to] of [[plain, secure], [secure, plain]]) from.on('error', () => to.destroy()).pipe(to);
  }).unref();
  await new Promise((resolve) => { tunnel.listen(0, '127.0.0.1', resolve); });

  const tab = await browser.open();
  for (const [page, id, words] of [['keys#prefix=/', 'entries', 'colour'], ['usage', 'map-note', '1 key,']]) {
    await tab.send('Page.navigate', { url: `http://127.0.0.1:${tunnel.address().port}/ui/${page}` });
    await tab.until(`the login of ${page}`, `!!document.getElementById('${id}') && !document.getElementById('login').hidden`);
    await tab.evaluate('{ const form = document.getElementById("login"); form.user.value = "root"; form.password.value = "secret"; form.requestSubmit(); }');
    await tab.until(`${words} in ${page}`, `document.getElementById('${id}').textContent.includes('${words}')`);
  }
  const answer = await tab.evaluate('fetch("/v3/kv/range", { method: "POST", body: "{}" }).then((response) => response.text())');
  assert.match(answer, /^CommonName of client/, "other calls get etcd's refusal");
}

run('the pages with a client certificate', main);
