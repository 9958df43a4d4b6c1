'use strict';
// Converts keys between bytes and text. A key is stored as a string with one character per byte, as `atob` returns it,
// so comparing and searching work bytewise.

const LETTERS_MAX = 300; // characters shown per key in a list

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const escaped = (binary) => [...binary].map((byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, '0')}`).join('');

function toBytes(binary) {
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < binary.length; at += 1) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

const fromText = (letters) => Array.from(new TextEncoder().encode(letters), (byte) => String.fromCharCode(byte)).join('');

// Returns the range end for all keys that start with `prefix`. "\0" means unbounded.
function endOf(prefix) {
  const kept = prefix.replace(/\xff+$/, '');
  return kept ? kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1) : '\0';
}

// Formats a key as text that `parsed` can convert back. Escapes invalid UTF-8, invisible characters and bidirectional
// controls.
function readable(key) {
  let letters;
  try {
    letters = utf8.decode(toBytes(key));
  } catch {
    return key.replace(/\\/g, '\\\\').replace(/[^ -~]/g, escaped);
  }
  return letters.replace(/\\/g, '\\\\').replace(/[\p{C}\p{Z}]/gu, (letter) => (letter === ' ' ? letter : escaped(fromText(letter))));
}

function parsed(letters) {
  const named = { n: '\n', r: '\r', t: '\t' };
  return letters.replace(/\\x([0-9a-f]{2})|\\([^])|[^\\]+/giu, (whole, hex, letter) => {
    if (hex) return String.fromCharCode(parseInt(hex, 16));
    return letter ? named[letter] ?? fromText(letter) : fromText(whole);
  });
}

const short = (letters) => (letters.length > LETTERS_MAX ? `${letters.slice(0, LETTERS_MAX)}…` : letters);
