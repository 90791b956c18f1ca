// SHA-256 (FIPS 180-4) and prefix digests (SPEC.md, section 10).
// Implemented here because crypto.subtle is unavailable over plain HTTP, and is asynchronous.

import { bigEndian, concat } from "./draft-bytes.js";

const BLOCK_BYTES = 64;

// The constants are the first 32 bits of the fractions of roots of the first primes.
const primes = [];
for (let n = 2; primes.length < 64; n++) if (primes.every((prime) => n % prime)) primes.push(n);
const fraction = (root) => (root % 1) * 2 ** 32;
const START = Int32Array.from(primes.slice(0, 8), (prime) => fraction(Math.sqrt(prime)));
const ROUNDS = Int32Array.from(primes, (prime) => fraction(Math.cbrt(prime)));

const rotate = (word, bits) => (word >>> bits) | (word << (32 - bits));

function compress(state, view, at) {
  const w = new Int32Array(64);
  for (let i = 0; i < 16; i++) w[i] = view.getInt32(at + 4 * i);
  for (let i = 16; i < 64; i++) {
    const s0 = rotate(w[i - 15], 7) ^ rotate(w[i - 15], 18) ^ (w[i - 15] >>> 3);
    const s1 = rotate(w[i - 2], 17) ^ rotate(w[i - 2], 19) ^ (w[i - 2] >>> 10);
    w[i] = w[i - 16] + s0 + w[i - 7] + s1;
  }
  let [a, b, c, d, e, f, g, h] = state;
  for (let i = 0; i < 64; i++) {
    const t1 = h + (rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25)) + ((e & f) ^ (~e & g)) + ROUNDS[i] + w[i];
    const t2 = (rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
    [a, b, c, d, e, f, g, h] = [(t1 + t2) | 0, a, b, c, (d + t1) | 0, e, f, g];
  }
  return state.map((word, i) => word + [a, b, c, d, e, f, g, h][i]);
}

// Returns the SHA-256 of the concatenated byte strings.
export function sha256(...parts) {
  const size = parts.reduce((sum, part) => sum + part.length, 0);
  const zeros = new Uint8Array((BLOCK_BYTES - 9 - size) & (BLOCK_BYTES - 1));
  const view = new DataView(concat([...parts, [0x80], zeros, bigEndian(8 * size, 8)]).buffer);
  let state = START;
  for (let at = 0; at < view.byteLength; at += BLOCK_BYTES) state = compress(state, view, at);
  return new Uint8Array(32).map((_, i) => state[i >> 2] >>> (24 - 8 * (i & 3)));
}

// Returns the digest of a prefix extended by one token (S-PFX-1).
export const extend = (digest, token) => sha256(digest, bigEndian(token, 4));
