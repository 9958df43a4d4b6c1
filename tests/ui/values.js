// How the key browser writes keys and values as text. Needs no browser.
'use strict';

const assert = require('node:assert');
const { readFileSync } = require('node:fs');
const path = require('node:path');
const vm = require('node:vm');

const folder = path.join(__dirname, '../../crates/report/src/ui');
const program = ['common.js', 'keys/bytes.js', 'keys/value.js'].map((name) => readFileSync(path.join(folder, name), 'utf8')).join('');
const page = vm.runInNewContext(`${program};({ readable, parsed, endOf, formats, indented })`, { TextDecoder, TextEncoder, Intl });

// Keys are strings with one character for each byte.
for (const [key, text] of [['/a b', '/a b'], ['\xc3\xbc', 'ü'], ['\xff\x00\\', '\\xff\\x00\\\\'], ['a\n', 'a\\x0a'], ['\xe2\x80\xae', '\\xe2\\x80\\xae']]) {
  assert.deepStrictEqual([page.readable(key), page.parsed(text)], [text, key]);
}
assert.strictEqual(page.parsed('\\t\\"ü'), '\t"\xc3\xbc');
// Any key can be opened by its text.
const letters = ['\\', 'x', '4', '1', '/', '\0', '\xc3', '\xbc', '\xe2', '\x80', '\xae', '\xff'];
for (let number = 0; number < letters.length ** 4; number += 7) {
  const key = [0, 1, 2, 3].map((place) => letters[Math.floor(number / letters.length ** place) % letters.length]).join('');
  assert.strictEqual(page.parsed(page.readable(key)), key);
}
assert.deepStrictEqual(['/a/', '', 'a\xff', '\xff'].map(page.endOf), ['/a0', '\0', 'b', '\0']);

assert.strictEqual(page.indented('{"a":[1,{}],"a":"\\"}"}'), '{\n  "a": [\n    1,\n    {}\n  ],\n  "a": "\\"}"\n}');

const show = (value, max = 1 << 16) => {
  const [name, { write }] = Object.entries(page.formats).find(([, format]) => format.fits(value));
  return [name, ...write(value, max)];
};
const bytes = (...parts) => new Uint8Array(Buffer.concat(parts.map((part) => Buffer.from(part))));
// A protobuf field of bytes, shorter than 128.
const field = (number, ...parts) => bytes([number << 3 | 2, bytes(...parts).length], ...parts);
const object = (...parts) => bytes('k8s\0', field(1, field(1, 'v1'), field(2, 'Pod')), field(2, ...parts));

assert.deepStrictEqual(show(bytes('plain')), ['Text', 'plain', 5]);
assert.deepStrictEqual(show(bytes('x'.repeat(100)), 10), ['Text', 'x'.repeat(10), 10]);
assert.strictEqual(show(bytes([0, 65, 255]))[1], `000000  00 41 ff${' '.repeat(41)}·A·`);
assert.strictEqual(show(bytes('k8s\0', [255]))[0], 'Hex');
const metadata = field(1, field(1, 'web'), field(11, field(1, 'app'), field(2, '8000')));
const negative = [3 << 3, 255, 255, 255, 255, 255, 255, 255, 255, 255, 1];
assert.strictEqual(show(object(metadata, field(2, 'a\nb'), negative, field(4, [255, 0])))[1], [
  'apiVersion: v1', 'kind: Pod', 'metadata:', '  name: "web"', '  labels:', '    key: "app"', '    value: "8000"', '2: |', '  a', '  b', '3: -1', '4: 2 bytes: ff 00',
].join('\n'));
// Messages within messages without end.
let nested = Buffer.alloc(0);
for (let depth = 0; depth < 60; depth += 1) nested = field(1, nested);
assert.ok(show(object(nested))[1].length < 10_000);
console.log('passed: keys and values as text');
