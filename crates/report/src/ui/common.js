'use strict';
// Helpers for all pages. Names and keys come from other machines, so they are only ever inserted as text.

const $ = (id) => document.getElementById(id);
const made = (id) => $(id).content.firstElementChild.cloneNode(true);
const text = (element, value) => { if (element.textContent !== value) element.textContent = value; };

// Human-readable number formats.
const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const count = (n) => {
  if (n < 10000) return whole.format(n);
  for (const unit of ['k', 'M', 'G', 'T']) {
    n /= 1000;
    if (n < 1000) return n.toFixed(n < 100 ? 1 : 0) + unit;
  }
  return n.toFixed(0) + 'P';
};
const rate = (n) => (n > 0 && n < 10 ? n.toFixed(1) : count(n));
const bytes = (n) => {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let unit = 0;
  for (; n >= 1024 && unit < units.length - 1; unit += 1) n /= 1024;
  return `${unit > 0 && n < 10 ? n.toFixed(1) : n.toFixed(0)} ${units[unit]}`;
};
const plural = (n, one, many = `${one}s`) => `${whole.format(n)} ${n === 1 ? one : many}`;
