// TM-1 (SPEC.md, section 18) as a model of the tab. Like a real KV cache it knows a text only by the slots of a path,
// and unlike one it throws where they do not hold that text.

import { createHash } from "node:crypto";
import { wordOf } from "../../../reference_nodes/http/webui/page/draft-noise.js";

const EMPTY = 0x243f6a8885a308d3n;
const [TARGET_ROWS, DRAFTER_ROWS] = [16, 17];

function extended(context, token) {
  const mixed = BigInt.asUintN(64, (context ^ BigInt(token)) * 0x9e3779b97f4a7c15n);
  return mixed ^ (mixed >> 32n);
}

function vocabularyOf(size) {
  const hash = createHash("sha256");
  for (let id = 0; id < size; id++) hash.update(`\0\0\0${String.fromCharCode(String(id).length)}${id}`);
  return { size, digest: hash.digest("hex") };
}

export class TM1 {
  rows = 16;
  #slots = [];
  #context;

  // name: the canonical one.
  constructor(name, positions = 2048) {
    const given = Object.fromEntries(name.split(/[:,]/).slice(1).map((pair) => pair.split("=")));
    this.keys = { e: 0, a: 65536, d: 0, ...given };
    Object.assign(this, { name, positions, vocabulary: vocabularyOf(Number(given.v)) });
  }

  forward(tokens, path) {
    if (!tokens.length || tokens.length > this.rows) throw new Error(`${tokens.length} rows`);
    if (new Set(path).size < path.length || !path.every((slot) => slot >= 0 && slot < this.positions)) throw new Error(`slots ${path}`);
    const first = path.length - tokens.length;
    this.#context = EMPTY;
    path.forEach((slot, position) => {
      if (position >= first) this.#slots[slot] = { before: this.#context, after: extended(this.#context, tokens[position - first]) };
      if (this.#slots[slot]?.before !== this.#context) throw new Error(`slot ${slot} does not hold position ${position} of this text`);
      this.#context = this.#slots[slot].after;
    });
  }

  likeliest(count) {
    const { v, s, e, a, d } = this.keys;
    const words = (domain, block) => [0, 1, 2, 3].map((i) => wordOf(s, this.#context, 4 * block + i, domain));
    const own = words(DRAFTER_ROWS, d);
    const w = own[3] % 65536 < a ? words(TARGET_ROWS, 0) : own;
    const first = 4 + 4 * Math.floor((w[0] * (v / 4 - 1)) / 2 ** 32);
    const row = [0, 1, 2, 3].map((j) => ({ token: first + j, logit: ((w[1] >>> (8 * j)) & 255) / 16 }));
    if (w[2] % 65536 < e) row.push({ token: 0, logit: 24 });
    return row.sort((one, other) => other.logit - one.logit).slice(0, count);
  }
}
