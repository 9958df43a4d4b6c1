'use strict';
// Formats values as text. Each format returns up to about `max` characters, and the number of bytes that they cover.

const KUBERNETES = 'k8s\0';
const JSON_CHECKED_MAX = 4 << 20; // longer values count as JSON if they start with a bracket
const DEPTH_MAX = 40;

const isPrintable = (letters) => !/[\0-\x08\x0b\x0c\x0e-\x1f\x7f\ufffd]/.test(letters);
const lenient = (bytes) => new TextDecoder('utf-8', { ignoreBOM: true }).decode(bytes, { stream: true });

const formats = {
  Kubernetes: {
    fits: (value) => lenient(value.subarray(0, 4)) === KUBERNETES && fields(value.subarray(4)).length > 0,
    write: kubernetes,
  },
  JSON: {
    fits(value) {
      const letters = lenient(value.length > JSON_CHECKED_MAX ? value.subarray(0, 100) : value);
      if (!/^\s*[[{]/.test(letters)) return false;
      try { return value.length > JSON_CHECKED_MAX || Boolean(JSON.parse(letters)); } catch { return false; }
    },
    write: (value, max) => [indented(lenient(value.subarray(0, max))), Math.min(value.length, max)],
  },
  Text: {
    fits: (value) => isPrintable(lenient(value.subarray(0, 4096))),
    write: (value, max) => [lenient(value.subarray(0, max)), Math.min(value.length, max)],
  },
  Hex: {
    fits: () => true,
    write: (value, max) => [hex(value.subarray(0, max >> 2)), Math.min(value.length, max >> 2)],
  },
};

// Indents JSON without JSON.parse, which would round large numbers and drop duplicate keys.
function indented(json) {
  const pieces = [];
  let depth = 0;
  const line = () => `\n${'  '.repeat(Math.min(depth, DEPTH_MAX))}`;
  for (let at = 0; at < json.length; at += 1) {
    const letter = json[at];
    if (letter === '"') {
      let end = at + 1;
      while (end < json.length && json[end] !== '"') end += json[end] === '\\' ? 2 : 1;
      pieces.push(json.slice(at, end + 1));
      at = end;
    } else if (letter === '{' || letter === '[') {
      const close = /^\s*[\]}]/.exec(json.slice(at + 1, at + 100));
      if (close) {
        pieces.push(letter, close[0].trim());
        at += close[0].length;
      } else {
        depth += 1;
        pieces.push(letter, line());
      }
    } else if (letter === '}' || letter === ']') {
      depth -= 1;
      pieces.push(line(), letter);
    } else if (letter === ',') pieces.push(letter, line());
    else if (letter === ':') pieces.push(': ');
    else if (!/\s/.test(letter)) pieces.push(letter);
  }
  return pieces.join('');
}

const hexDigits = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(' ');

function hex(value) {
  const lines = [];
  for (let at = 0; at < value.length; at += 16) {
    const row = Array.from(value.subarray(at, at + 16));
    const digits = hexDigits(row).padEnd(48);
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : '·')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${digits} ${letters}`);
  }
  return lines.join('\n');
}

// Returns the fields of a protobuf message as [number, isNumber, bytes], or an empty list if it isn't a valid message.
function fields(message) {
  const found = [];
  let at = 0;
  const varint = () => {
    let number = 0;
    for (let factor = 1; factor < 2 ** 70; factor *= 128) {
      const byte = message[at];
      at += 1;
      number += (byte & 127) * factor;
      if (byte < 128) return number;
    }
    return NaN;
  };
  while (at < message.length) {
    const tag = varint();
    const [kind, start] = [tag % 8, at];
    const size = [() => varint() * 0, () => 8, varint, () => NaN, () => NaN, () => 4][kind]?.();
    const from = kind === 0 ? start : at;
    at += size;
    if (!(tag >= 8 && tag < 2 ** 32 && at <= message.length)) return [];
    found.push([Math.floor(tag / 8), kind === 0, message.subarray(from, at)]);
  }
  return found;
}

// Field names, keyed by the name of the parent field. Every Kubernetes object has its metadata in field 1. The names of
// the other fields depend on the kind.
const FIELDS = {
  object: { 1: 'metadata' },
  metadata: { 1: 'name', 2: 'generateName', 3: 'namespace', 5: 'uid', 6: 'resourceVersion', 7: 'generation', 8: 'creationTimestamp',
    9: 'deletionTimestamp', 11: 'labels', 12: 'annotations', 13: 'ownerReferences', 14: 'finalizers', 17: 'managedFields' },
  labels: { 1: 'key', 2: 'value' },
  annotations: { 1: 'key', 2: 'value' },
  creationTimestamp: { 1: 'seconds' },
  deletionTimestamp: { 1: 'seconds' },
};

// Formats a runtime.Unknown, which holds the API version, the kind and the object.
function kubernetes(value, max) {
  const inside = (message, wanted) => fields(message).find(([field]) => field === wanted)?.[2] ?? new Uint8Array();
  const unknown = value.subarray(KUBERNETES.length);
  const type = inside(unknown, 1);
  const lines = [`apiVersion: ${lenient(inside(type, 1))}`, `kind: ${lenient(inside(type, 2))}`];
  let left = max;
  const write = (message, depth, names = {}) => {
    for (const [field, isNumber, content] of fields(message)) {
      if (left <= 0) return;
      const [indent, name] = ['  '.repeat(depth), names[field] ?? field];
      const isMessage = !isNumber && depth < DEPTH_MAX && looksLikeMessage(content);
      lines.push(`${indent}${name}:${isMessage ? '' : ` ${isNumber ? integer(content) : scalar(content, left, indent)}`}`);
      left -= lines.at(-1).length;
      if (isMessage) write(content, depth + 1, FIELDS[name]);
    }
  };
  write(inside(unknown, 2), 0, FIELDS.object);
  return [lines.join('\n'), left > 0 ? value.length : Math.min(max, value.length - 1)];
}

// Kubernetes has signed numbers only.
const integer = (varint) => BigInt.asIntN(64, varint.reduceRight((number, byte) => number << 7n | BigInt(byte & 127), 0n));

// Text and messages can look alike. But a message is hardly ever fully printable, unless it starts with field 1, whose
// tag is a newline.
const looksLikeMessage = (content) => (content[0] === 10 || !isPrintable(lenient(content.subarray(0, 4096)))) && fields(content).length > 0;

function scalar(content, max, indent) {
  const letters = lenient(content.subarray(0, max));
  if (!isPrintable(letters)) return `${plural(content.length, 'byte')}: ${hexDigits(content.subarray(0, 32))}${content.length > 32 ? ' …' : ''}`;
  return letters.includes('\n') ? `|\n${letters.trimEnd().replace(/^/gm, `${indent}  `)}` : JSON.stringify(letters);
}
