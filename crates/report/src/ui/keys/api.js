'use strict';
// Calls to this node's JSON API.

const ANSWER_BYTES_MAX = 64 << 20;
// gRPC status codes, as used in the API's errors.
const [UNKNOWN, UNIMPLEMENTED, UNAVAILABLE] = [2, 12, 14];

// The logged-in user and their token. Neither is stored anywhere else, so a reload logs the user out.
let user = null;

class Fault extends Error {
  constructor(message, code = UNKNOWN) {
    super(message);
    this.code = code;
  }

  get wantsLogin() { return /user name is empty|invalid auth token|revision of auth store is old/.test(this.message); }

  get isDenied() { return /permission denied/.test(this.message); }

  get isCompacted() { return /has been compacted/.test(this.message); }
}

async function ask(method, body, signal) {
  // The browser may send a client certificate, for which the node would refuse the call as etcd does.
  const headers = { 'Content-Type': 'application/json', 'Tailwater-Ignore-Certificate': 'true', ...(user && { Authorization: user.token }) };
  let response;
  try {
    response = await fetch(`../v3/${method}`, { method: 'POST', headers, body, cache: 'no-store', signal });
  } catch (error) {
    throw lost(error, signal);
  }
  if (response.ok) return response;
  const answer = (await response.text()).trim().slice(0, 2000);
  let refusal = { message: answer, code: response.status === 404 ? UNIMPLEMENTED : UNKNOWN };
  try { refusal = JSON.parse(answer); } catch { /* HTTP-level errors are plain text. */ }
  throw new Fault(refusal.message || `The node refused with status ${response.status}.`, refusal.code);
}

const lost = (error, signal) => (signal?.aborted ? error : new Fault('This node does not answer.', UNAVAILABLE));

// Yields the text of a response as it arrives.
async function* pieces(response, signal) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (;;) {
      const { value, done } = await reader.read().catch((error) => { throw lost(error, signal); });
      if (done) return;
      yield value;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

async function call(method, request, signal) {
  const [all, response] = [[], await ask(method, JSON.stringify(request), signal)];
  let length = 0;
  for await (const piece of pieces(response, signal)) {
    all.push(piece);
    length += piece.length;
    if (length > ANSWER_BYTES_MAX) throw new Fault(`The answer is longer than ${bytes(ANSWER_BYTES_MAX)}. Use etcdctl for it.`);
  }
  signal?.throwIfAborted();
  return JSON.parse(all.join(''));
}

// Yields the responses to a stream of requests. Each response is one line.
async function* answers(method, requests, signal) {
  const response = await ask(method, requests.map((request) => JSON.stringify(request)).join('\n'), signal);
  let line = [];
  for await (const piece of pieces(response, signal)) {
    const [first, ...others] = piece.split('\n');
    line.push(first);
    for (const next of others) {
      const { result, error } = JSON.parse(line.join(''));
      if (error) throw new Fault(error.message, error.code);
      if (result.canceled && !result.compact_revision) throw new Fault(result.cancel_reason);
      yield result;
      line = [next];
    }
  }
}

// Serializable reads work on any node, even without a leader.
const range = (request, signal) => call('kv/range', { serializable: true, ...request }, signal);

// Runs one task at a time: starting a task aborts the previous one. Tasks show their progress in the element `note`.
class Latest {
  constructor(note) { this.note = note; }

  start(task) {
    this.stop();
    const { signal } = this.controller = new AbortController();
    task(signal).catch((fault) => {
      if (signal.aborted) return;
      text(this.note, '');
      showFault(fault);
    });
  }

  stop() { this.controller?.abort(); }
}
