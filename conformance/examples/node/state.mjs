// KV state transfer between verifiers: block names, TM-1's blocks, and the receiver's checks (sections 14.4 to 14.6).

import { sha256 } from './prefix.mjs';
import { refuse } from './refusal.mjs';
import { START, step } from './tm1.mjs';

const BLOCK = 64;
const DIGEST = 32;
const invalid = (clause, text) => refuse('STATE_INVALID', clause, text);

// ST-14: the names (hashes) of the full blocks, in order.
export function namesOf(profile, layout, scope, tokens) {
  let name = sha256(Buffer.concat([Buffer.from('dsdp-state-1'), profile, sha256(Buffer.from(layout)), scope]));
  const names = [];
  for (let end = BLOCK; end <= tokens.length; end += BLOCK) {
    const input = Buffer.alloc(DIGEST + 4 * BLOCK);
    name.copy(input);
    tokens.slice(end - BLOCK, end).forEach((token, i) => input.writeUInt32BE(token, DIGEST + 4 * i));
    names.push((name = sha256(input)));
  }
  return names;
}

// ST-15: the digest of each full block in the layout tm-1.
export function digestsOf(tokens) {
  const digests = [];
  let context = START;
  let block = [];
  for (const token of tokens) {
    context = step(context, token);
    for (let value = context, j = 1; j <= 8; value = step(value, j), j += 1) {
      const row = Buffer.alloc(8);
      row.writeBigUInt64BE(value);
      block.push(row);
    }
    if (block.length === 8 * BLOCK) {
      digests.push(sha256(Buffer.concat(block)));
      block = [];
    }
  }
  return digests;
}

// S-TM1-6: each token's input activation for a layer; layer 16 means the output of the last layer.
export function layerRows(tokens, layer) {
  let context = START;
  return tokens.map((token) => {
    const before = context;
    context = step(before, token);
    const row = Buffer.alloc(8);
    row.writeBigUInt64BE(layer === 16 ? context : layer ? BigInt(token) ^ step(before, layer) : BigInt(token));
    return row;
  });
}

// ST-4, ST-7: the blocks of one FETCH, numbered from 1 in the order requested.
export class Taker {
  constructor({ size, names, until }) {
    Object.assign(this, { size, names, until, due: [], received: 0, block: Buffer.alloc(0) });
  }

  held(digests) {
    if (digests.length !== this.names * DIGEST) throw invalid('ST-7', `${digests.length} bytes for ${this.names} names`);
    for (let i = 0; i < this.names; i += 1) {
      const digest = digests.subarray(i * DIGEST, (i + 1) * DIGEST);
      if (digest.some(Boolean)) this.due.push({ number: i + 1, digest });
    }
  }

  part(offset, data) {
    if (offset !== this.received) throw invalid('ST-7', `bytes from ${offset} on, where ${this.received} is next`);
    this.received += data.length;
    if (this.received > this.until) throw invalid('ST-4', `${this.received} bytes, ${this.until} were granted`);
    const whole = [];
    while (data.length) {
      if (!this.due.length) throw invalid('ST-7', `${data.length} bytes more than the blocks have`);
      const taken = Math.min(this.size - this.block.length, data.length);
      this.block = Buffer.concat([this.block, data.subarray(0, taken)]);
      data = data.subarray(taken);
      if (this.block.length < this.size) break;
      const { number, digest } = this.due.shift();
      if (!sha256(this.block).equals(digest)) throw invalid('ST-7', `block ${number} has another digest`);
      whole.push(number);
      this.block = Buffer.alloc(0);
    }
    return whole;
  }
}
