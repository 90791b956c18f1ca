// The target's sampling noise in fixed-point arithmetic (SPEC.md, 17.1 and 17.4), so that equal logits give equal tokens.
// Q24 is an integer in units of 2^-24. All values fit into the 53 bits of a Number.

export const Q24 = 2 ** 24;
const DOMAIN_COUPLED = 1;

// x >> bits for values beyond the 32 bits that the operator supports.
const shift = (x, bits) => Math.floor(x / 2 ** bits);
// The upper word of the product of two words.
const high = (x, y) => shift((x >>> 16) * y + shift((x & 0xffff) * y, 16), 16);

// Philox4x32-10: four words from a counter of four and a key of two (S-RNG-1).
export function philox([x0, x1, x2, x3], [k0, k1]) {
  for (let round = 0; round < 10; round++) {
    [x0, x1, x2, x3] = [
      (high(0xcd9e8d57, x2) ^ x1 ^ k0) >>> 0,
      Math.imul(0xcd9e8d57, x2) >>> 0,
      (high(0xd2511f53, x0) ^ x3 ^ k1) >>> 0,
      Math.imul(0xd2511f53, x0) >>> 0,
    ];
    k0 = (k0 + 0x9e3779b9) >>> 0;
    k1 = (k1 + 0xbb67ae85) >>> 0;
  }
  return [x0, x1, x2, x3];
}

const halves = (value) => [Number(BigInt(value) & 0xffffffffn), Number(BigInt(value) >> 32n)];

// Returns a token's random word (S-RNG-2). Seed and position are Numbers or BigInts.
export function wordOf(seed, position, token, domain = DOMAIN_COUPLED) {
  return philox([token >>> 2, domain, ...halves(position)], halves(seed))[token & 3];
}

// The three tables of S-SAMP-4. Entries are computed on demand.
const LOG2 = (j) => Math.round(Q24 * Math.log2(1 + j / 4096));
const TAIL = (j) => Math.round(Q24 * Math.log2(j ? -Math.log1p(-j / 8192) / Math.LN2 / (j / 8192) : Math.LOG2E));
const EXP2 = (j) => Math.round(2 ** 32 * 2 ** (-j / 4096));

// Interpolates between two table entries, by the low `bits` of `at`.
function between(table, at, bits) {
  const j = shift(at, bits);
  return table(j) + shift((table(j + 1) - table(j)) * (at % 2 ** bits), bits);
}

// log2(n) in Q24, for 1 <= n < 2^36: L of S-SAMP-5.
export function log2(n) {
  const exponent = n.toString(2).length - 1;
  return exponent * Q24 + between(LOG2, n * 2 ** (36 - exponent) - 2 ** 36, 24);
}

// The Gumbel noise of a word, in Q24 bits: G of S-SAMP-5.
export function gumbel(word) {
  if (word < 2 ** 31) return 24 * Q24 - log2(33 * Q24 - log2(2 * word + 1));
  const rest = 2 ** 33 - (2 * word + 1);
  return 33 * Q24 - log2(rest) - between(TAIL, rest, 20);
}

// 2^-drop in units of 2^-40, for a drop in Q24 bits: W of S-SAMP-5.
export function weight(drop) {
  const falling = (j) => -EXP2(j);
  return shift(-between(falling, drop % Q24, 12) * 2 ** 8, shift(drop, 24));
}
