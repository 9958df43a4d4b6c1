'use strict';
// Divides a rectangle by sizes.

/** @typedef {{left: number, top: number, width: number, height: number}} Box */

/**
 * Halves the total again and again, across the longer side, so that boxes stay nearly square.
 * @param {number[]} sizes positive, largest first
 * @param {Box} box
 * @returns {Box[]}
 */
function treemap(sizes, box) {
  if (sizes.length < 2) return sizes.map(() => box);
  const total = sizes.reduce((sum, size) => sum + size);
  let [split, first] = [1, sizes[0]];
  for (; split < sizes.length - 1 && first + sizes[split] / 2 < total / 2; split += 1) first += sizes[split];
  const [side, start] = box.width > box.height ? ['width', 'left'] : ['height', 'top'];
  const part = box[side] * first / total;
  return [...treemap(sizes.slice(0, split), { ...box, [side]: part }),
    ...treemap(sizes.slice(split), { ...box, [side]: box[side] - part, [start]: box[start] + part })];
}
