// Assigns each drafter a color, shared by the text and the sidebar. The target's tokens use the normal text color.

import { THIS_DEVICE } from "./proposers.js";

const COLOURS = 6;
const numbers = new Map();

export function colour(node) {
  if (node === null || node === undefined) return "who-0";
  if (node === THIS_DEVICE) return "who-mine";
  if (!numbers.has(node)) numbers.set(node, numbers.size);
  return `who-${(numbers.get(node) % COLOURS) + 1}`;
}
