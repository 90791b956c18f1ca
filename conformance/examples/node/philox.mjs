// Randomness (SPEC.md section 17.1): Philox4x32-10 with random access.

// Upper 32 bits of the product of two words. Words are signed here, which keeps V8 in integer arithmetic.
function high(a, b) {
  const middle = (Math.imul(a >>> 16, b & 0xffff) + (Math.imul(a & 0xffff, b & 0xffff) >>> 16)) | 0;
  const cross = (Math.imul(a & 0xffff, b >>> 16) + (middle & 0xffff)) | 0;
  return (Math.imul(a >>> 16, b >>> 16) + (middle >>> 16) + (cross >>> 16)) | 0;
}

/** Computes `output` from the six words of counter and key. */
function rounds(input, output) {
  let x0 = input[0], x1 = input[1], x2 = input[2], x3 = input[3], k0 = input[4], k1 = input[5];
  for (let round = 0; round < 10; round++) {
    const y0 = high(0xcd9e8d57 | 0, x2) ^ x1 ^ k0;
    x1 = Math.imul(0xcd9e8d57, x2);
    x2 = high(0xd2511f53 | 0, x0) ^ x3 ^ k1;
    x3 = Math.imul(0xd2511f53, x0);
    x0 = y0;
    k0 = (k0 + 0x9e3779b9) | 0;
    k1 = (k1 + 0xbb67ae85) | 0;
  }
  output[0] = x0;
  output[1] = x1;
  output[2] = x2;
  output[3] = x3;
  return output;
}

/** S-RNG-1: four words from a counter of four and a key of two. */
export const philox4x32 = (counter, key) => [...rounds(Int32Array.of(...counter, ...key), new Uint32Array(4))];

const halves = (value) => {
  const big = BigInt(value);
  return [Number(big & 0xffffffffn), Number(big >> 32n)];
};

/** S-RNG-2: seed and position have 64 bits, domain and block 32. */
export function philox(seed, domain, position, block) {
  const [low, high32] = halves(position);
  return philox4x32([block, domain, low, high32], halves(seed));
}

/** The tokens' words at one position. Four consecutive tokens share a block, so it keeps the last one. */
export class Words {
  constructor(seed, domain, position) {
    this.input = Int32Array.of(-1, domain, ...halves(position), ...halves(seed));
    this.block = new Uint32Array(4);
  }

  of(token) {
    if (token >>> 2 !== this.input[0]) {
      this.input[0] = token >>> 2;
      rounds(this.input, this.block);
    }
    return this.block[token & 3];
  }
}

export const wordOf = (seed, domain, position, token) => new Words(seed, domain, position).of(token);

export const DOMAIN = { NOISE: 1, TARGET: 16, DRAFTER: 17 }; // S-RNG-3
