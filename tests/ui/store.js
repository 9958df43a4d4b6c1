// The JSON API of one node.
'use strict';

const assert = require('node:assert');

class Store {
  constructor(port) { this.port = port; }

  async call(method, request) {
    const response = await fetch(`http://127.0.0.1:${this.port}/v3/${method}`, { method: 'POST', body: JSON.stringify(request) });
    assert.ok(response.ok, `${method}: ${await response.clone().text()}`);
    return response.json();
  }

  async put(key, value) {
    const { header } = await this.call('kv/put', { key: Buffer.from(key).toString('base64'), value: Buffer.from(value).toString('base64') });
    return header.revision;
  }

  remove(key) { return this.call('kv/deleterange', { key: Buffer.from(key).toString('base64') }); }
}

module.exports = { Store };
