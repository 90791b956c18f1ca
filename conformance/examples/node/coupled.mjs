// Coupled sampling (SPEC.md sections 17.2 to 17.6). A row is a Float32Array of logits by token, or a list of
// [token, logit] that excludes all other tokens. Rows can have 250,000 entries, so only their best tokens are sorted.

import { F, G, L, S, W, below } from './fixed.mjs';
import { DOMAIN, Words } from './philox.mjs';
import { worthless } from './refusal.mjs';

const MOST = 2 ** 32 - 1;
const BIT = 2 ** 24;
const NO_WEIGHT = 41 * BIT;
const BUCKET_SHIFT = 20;

const bestFirst = (a, b) => b[1] - a[1] || a[0] - b[0];

/** Selects the `count` tokens with the highest values, and the lowest ids among equals. */
class Selection {
  constructor(count, floor) {
    this.count = count;
    this.floor = floor; // Lower values cannot be selected.
    this.lastToken = Infinity; // Nor can higher ids with exactly that value.
    this.entries = [];
  }

  add(token, value) {
    if (value < this.floor || (value === this.floor && token > this.lastToken)) return;
    if (this.entries.push([token, value]) >= 2 * this.count) [this.lastToken, this.floor] = this.sorted().at(-1);
  }

  sorted() {
    this.entries.sort(bestFirst).splice(this.count);
    return this.entries;
  }
}

// These return the next index whose logit is not below `floor`. V8 compiles a tight loop for each kind of row.
function seekDense(row, i, floor) {
  while (i < row.length && row[i] < floor) i++;
  return i;
}

function seekPairs(row, i, floor) {
  while (i < row.length && Math.fround(row[i][1]) < floor) i++;
  return i;
}

/** S-SAMP-2, S-SAMP-3: the first `count` tokens by rank. */
function ranked(row, count = Infinity) {
  const dense = !Array.isArray(row);
  const best = new Selection(count, -Number.MAX_VALUE);
  const seek = dense ? seekDense : seekPairs;
  for (let i = seek(row, 0, best.floor); i < row.length; i = seek(row, i + 1, best.floor)) {
    const logit = dense ? row[i] : Math.fround(row[i][1]);
    if (Number.isNaN(logit)) throw worthless('S-SAMP-2', 'a row that contains a NaN');
    best.add(dense ? i : row[i][0], logit);
  }
  if (!best.entries.length) throw worthless('S-SAMP-2', 'a row in which no token is left');
  return best.sorted();
}

/** A lower bound for the logits within a distance of the peak. Distances and logits are clamped, so there may be none. */
function lowestLogit(peak, factor, limit) {
  const estimate = (peak - ((limit + BIT) * 2 ** 32) / factor) / BIT - 1;
  return limit < 2 ** 30 && estimate > -(2 ** 28) ? estimate : -Number.MAX_VALUE;
}

/** Calls visit(token, x, logit) for each token whose distance x from the `peak` is at most `limit` (S-SAMP-6). */
function scan(row, { peak, factor, limit }, visit) {
  const dense = !Array.isArray(row);
  const lowest = lowestLogit(peak, factor, limit);
  const seek = dense ? seekDense : seekPairs;
  for (let i = seek(row, 0, lowest); i < row.length; i = seek(row, i + 1, lowest)) {
    const logit = dense ? row[i] : Math.fround(row[i][1]);
    const x = below(peak - F(logit), factor);
    if (x <= limit) visit(dense ? i : row[i][0], x, logit);
  }
}

/** S-SAMP-7: the tokens that top-p keeps. A histogram of the weights shows which few of them need sorting. */
function nucleus(row, scale, topP) {
  const masses = new BigUint64Array((NO_WEIGHT >> BUCKET_SHIFT) + 1);
  const pending = new Float64Array(masses.length); // BigInt is slow, so sums stay doubles while they are exact.
  const flush = (bucket) => {
    masses[bucket] += BigInt(pending[bucket]);
    pending[bucket] = 0;
  };
  scan(row, { ...scale, limit: Math.min(scale.limit, NO_WEIGHT) }, (_, x) => {
    if ((pending[x >> BUCKET_SHIFT] += W(x)) > 2 ** 52) flush(x >> BUCKET_SHIFT);
  });
  pending.forEach((mass, bucket) => mass && flush(bucket));
  let need = (masses.reduce((a, b) => a + b) * BigInt(topP)) / 65536n || 1n;
  let last = 0;
  while (masses[last] < need) need -= masses[last++];
  const kept = [];
  const edge = [];
  const limit = Math.min(scale.limit, ((last + 1) << BUCKET_SHIFT) - 1);
  scan(row, { ...scale, limit }, (token, x, logit) => (x >> BUCKET_SHIFT < last ? kept : edge).push([token, logit, x]));
  edge.sort(bestFirst);
  for (let i = 0; need > 0n; i++) {
    kept.push(edge[i]);
    need -= BigInt(W(edge[i][2]));
  }
  return kept;
}

/** The `count` tokens with the best scores, as [token, score], after min-p, top-k and top-p (S-PAR-6, S-SAMP-7). */
function scored(row, { temperature, top_k: topK, top_p: topP, min_p: minP, seed }, position, count) {
  if (temperature === 0) return ranked(row, count).map(([token, logit]) => [token, F(logit)]); // S-SAMP-3
  const rank = ranked(row, topK || count);
  const scale = { peak: F(rank[0][1]), factor: S(temperature), limit: minP ? 16 * BIT - L(minP) : 2 ** 30 };
  let kept = topK ? rank : row;
  if (topP < 65536) kept = nucleus(kept, scale, topP);
  const words = new Words(seed, DOMAIN.NOISE, position);
  // The scores of the likeliest tokens rule out most others before their exact noise is computed.
  let floor = Infinity;
  scan(kept === row ? rank : ranked(kept, count), scale, (token, x) => {
    floor = Math.min(floor, G(words.of(token)) - x);
  });
  const best = new Selection(count, floor);
  addScores(kept, scale, words, best);
  return best.sorted();
}

function addScores(row, { peak, factor, limit }, words, best) {
  const dense = !Array.isArray(row);
  // A word with n leading ones has less than n + 1 bits of noise.
  const lowest = [];
  for (let n = 0; n <= 32; n++) lowest.push(lowestLogit(peak, factor, (n + 1) * BIT - best.floor));
  for (let i = 0; i < row.length; i++) {
    const logit = dense ? row[i] : Math.fround(row[i][1]);
    const token = dense ? i : row[i][0];
    if (logit < lowest[32] || logit < lowest[Math.clz32(~words.of(token))]) continue;
    const x = below(peak - F(logit), factor);
    if (x <= limit && (Math.clz32(~words.of(token)) + 1) * BIT - x >= best.floor) best.add(token, G(words.of(token)) - x);
  }
}

/** The token at `position` and its margin (S-SAMP-9). */
export function choose(row, sampling, position) {
  const order = scored(row, sampling, position, 2);
  const margin = order.length > 1 ? Math.min(order[0][1] - order[1][1], MOST) : MOST;
  return { token: order[0][0], margin };
}

/** S-SAMP-10: the best `count` tokens, best first. */
export function siblings(row, sampling, position, count) {
  return scored(row, sampling, position, Math.max(count, 1)).slice(0, count).map(([token]) => token);
}

/** S-SAMP-15: the cost of a token, and the top `count` tokens with their costs. */
export function logprob(row, size, token, count) {
  const rank = ranked(row);
  const best = F(rank[0][1]);
  const drops = new Map(rank.map(([id, logit]) => [id, Number((BigInt(best - F(logit)) * BigInt(S(65536))) >> 32n)]));
  const total = [...drops.values()].reduce((sum, y) => sum + BigInt(W(Math.min(y, 2 ** 30))), 0n);
  const e = total.toString(2).length - 1;
  const behind = L(Number(total >> BigInt(e - 35))) + (e - 75) * 2 ** 24;
  const cost = (id) => Math.min(Math.floor(((drops.get(id) ?? 2 ** 36) + behind + 2 ** 11) / 2 ** 12), 2 ** 24 - 1);
  const order = rank.slice(0, count).map(([id]) => id);
  for (let id = 0; id < size && order.length < count; id++) if (!drops.has(id)) order.push(id);
  return { cost: cost(token), likeliest: order.map((id) => [id, cost(id)]) };
}

/** S-SAMP-11: the score of the probability weight / total. */
export function scoreOf(weight, total) {
  return Math.min(Math.max(Math.round(-16 * Math.log2(weight / total)), 0), 255);
}
