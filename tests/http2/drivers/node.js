// Makes calls with Node's HTTP/2 client, on which grpc-js is built. ../clients.py describes the input and output.
// The options are those of `http2.connect`, and:
//   pingMs  the interval between pings, from the first answer on; `maxOutstandingPings` are sent at once
//   later   settings that are sent before each call but the first, in turn
'use strict';
const fs = require('node:fs');
const http2 = require('node:http2');
const readline = require('node:readline');

const [address, certificate, text] = process.argv.slice(2);
const { pingMs, later, ...options } = JSON.parse(text);
let session;

function connect() {
  const ca = certificate ? fs.readFileSync(certificate) : undefined;
  const opened = http2.connect(`${ca ? 'https' : 'http'}://${address}`, { ...options, ca });
  opened.on('error', (error) => console.error(error.message));
  opened.on('goaway', (code, _, reason) => console.error(`GOAWAY ${code} ${reason ?? ''}`));
  return opened;
}

// Each ping waits for the previous ack, so that a stalled machine doesn't deliver several together.
function keepPinging(pinged) {
  const ping = () => pinged.closed || pinged.destroyed || pinged.ping((error) => error || keepPinging(pinged));
  setTimeout(ping, pingMs);
}

function call({ id, path, request, metadata }) {
  if (!session || session.closed || session.destroyed) session = connect();
  else if (later) session.settings(later[id % later.length]);
  const headers = { ':method': 'POST', ':path': path, 'content-type': 'application/grpc', te: 'trailers' };
  const stream = session.request({ ...headers, ...metadata });
  if (pingMs && id === 0) {
    stream.once('data', () => Array(options.maxOutstandingPings ?? 1).fill(session).forEach(keepPinging));
  }
  let status = 'none';
  let unread = Buffer.alloc(0);
  for (const event of ['response', 'trailers']) {
    stream.on(event, (fields) => (status = fields['grpc-status'] ?? status));
  }
  stream.on('data', (data) => {
    unread = Buffer.concat([unread, data]);
    for (let end; unread.length >= 5 && unread.length >= (end = 5 + unread.readUInt32BE(1)); ) {
      console.log(`${id} message ${unread.toString('hex', 5, end)}`);
      unread = unread.subarray(end);
    }
  });
  stream.on('error', (error) => console.error(error.message));
  stream.on('close', () => console.log(`${id} status ${status}`));
  const message = Buffer.concat([Buffer.alloc(5), Buffer.from(request, 'base64')]);
  message.writeUInt32BE(message.length - 5, 1);
  if (path.endsWith('/Watch')) stream.write(message);
  else stream.end(message);
}

const input = readline.createInterface({ input: process.stdin });
input.on('line', (line) => call(JSON.parse(line)));
input.on('close', () => process.exit());
