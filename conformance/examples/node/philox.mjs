// Randomness (SPEC.md section 17.1): Philox4x32-10 with random access.

// Upper 32 bits of the product of two 32-bit words.
function high(a, b) {
  // The product as a double is off by less than 2^12, and the exact lower half is known.
  return Math.round((a * b - (Math.imul(a, b) >>> 0)) / 2 ** 32);
}

/** S-RNG-1: four words from a counter of four and a key of two. */
export const philox4x32 = (counter, key) => rounds(...counter, ...key);

function rounds(x0, x1, x2, x3, k0, k1) {
  for (let round = 0; round < 10; round++) {
    const y0 = (high(0xcd9e8d57, x2) ^ x1 ^ k0) >>> 0;
    x1 = Math.imul(0xcd9e8d57, x2) >>> 0;
    x2 = (high(0xd2511f53, x0) ^ x3 ^ k1) >>> 0;
    x3 = Math.imul(0xd2511f53, x0) >>> 0;
    x0 = y0;
    k0 = (k0 + 0x9e3779b9) >>> 0;
    k1 = (k1 + 0xbb67ae85) >>> 0;
  }
  return [x0, x1, x2, x3];
}

const halves = (value) => {
  const big = BigInt(value);
  return [Number(big & 0xffffffffn), Number(big >> 32n)];
};

/** S-RNG-2: seed and position have 64 bits, domain and block 32. */
export function philox(seed, domain, position, block) {
  const [low, high32] = halves(position);
  return philox4x32([block, domain, low, high32], halves(seed));
}

/** Returns a function from a token to its word. Four consecutive tokens share a block, so it keeps the last one. */
export function wordsAt(seed, domain, position) {
  const [p0, p1] = halves(position);
  const [k0, k1] = halves(seed);
  let block = -1;
  let words;
  return (token) => {
    if (token >>> 2 !== block) {
      block = token >>> 2;
      words = rounds(block, domain, p0, p1, k0, k1);
    }
    return words[token & 3];
  };
}

export const wordOf = (seed, domain, position, token) => wordsAt(seed, domain, position)(token);

export const DOMAIN = { NOISE: 1, TARGET: 16, DRAFTER: 17 }; // S-RNG-3
