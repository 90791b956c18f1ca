// Predicts the target's token by applying its sampling rule to the draft model's logits (SPEC.md, section 17).
// A row is a list of {token, logit}.

import { Q24, gumbel, log2, weight, wordOf } from "./draft-noise.js";

const Q16 = 2 ** 16;
const LOG2_E = 6196328018n; // in units of 2^-32
const [LOGIT_MAX, DROP_MAX, COST_MAX] = [2 ** 28, 2 ** 30, 255];
// The contract's integers are unsigned: these values encode 0.
const [NO_BIAS, NO_PENALTY] = [100 * Q16, 2 * Q16];
// A token's confidence is normalized over this many top tokens.
export const FIELD = 8;

const clamp = (value, bound) => Math.min(Math.max(value, -bound), bound);
const sum = (values) => values.reduce((total, value) => total + value, 0);
const fixedLogit = (logit) => Math.floor(Q24 * clamp(logit, LOGIT_MAX));

// Converts a gap between two logits (Q24) to a drop in probability, in Q24 bits (S-SAMP-6).
function dropOf(gap, temperature) {
  const factor = (LOG2_E << 16n) / BigInt(temperature);
  return Math.min(Number((BigInt(gap) * factor) >> 32n), DROP_MAX);
}

// Returns the row sorted by rank, without masked tokens (S-SAMP-2, S-SAMP-3).
function inRank(row) {
  if (row.some(({ logit }) => Number.isNaN(logit))) throw new Error("a logit is NaN");
  const left = row.filter(({ logit }) => logit > -Infinity);
  if (!left.length) throw new Error("no token is left to choose from");
  return left.sort((one, other) => other.logit - one.logit || one.token - other.token);
}

// Applies top-p: keeps the leading `drops` whose weights reach the fraction top_p of the total (S-SAMP-7).
function nucleus(drops, top_p) {
  const weights = drops.map(weight);
  let missing = Math.max(Number((BigInt(sum(weights)) * BigInt(top_p)) >> 16n), 1);
  let count = 0;
  while (missing > 0) missing -= weights[count++];
  return drops.slice(0, count);
}

// Returns [{token, score}] in the order in which the tokens would be chosen at `position`. Throws for an unusable row.
export function scored(row, { temperature, top_k, top_p, min_p, seed }, position) {
  const ranked = inRank(row);
  const logits = ranked.map(({ logit }) => fixedLogit(logit));
  if (!temperature) return ranked.map(({ token }, i) => ({ token, score: logits[i] }));
  let drops = logits.slice(0, top_k || undefined).map((logit) => dropOf(logits[0] - logit, temperature));
  if (min_p) drops = drops.filter((drop) => drop <= 16 * Q24 - log2(min_p));
  if (top_p < Q16) drops = nucleus(drops, top_p);
  return drops
    .map((drop, i) => ({ token: ranked[i].token, score: gumbel(wordOf(seed, position, ranked[i].token)) - drop }))
    .sort((one, other) => other.score - one.score || one.token - other.token);
}

// -16 log2(part / total), as S-SAMP-11 rounds it.
export const costOf = (part, total) => (part ? Math.min(Math.round((16 * (log2(total) - log2(part))) / Q24), COST_MAX) : COST_MAX);

// Returns the top entries of `scored` as [{token, cost}], where cost expresses the draft model's confidence.
export function choices(row, sampling, position) {
  const best = scored(row, sampling, position).slice(0, FIELD);
  const gaps = best.map(({ score }) => best[0].score - score);
  // For greedy decoding, confidence is computed at temperature 1.
  const drops = gaps.map((gap) => (sampling.temperature ? Math.min(gap, DROP_MAX) : dropOf(gap, Q16)));
  const weights = drops.map((drop) => Math.floor(weight(drop) / 2 ** 8));
  return best.map(({ token }, i) => ({ token, cost: costOf(weights[i], sum(weights)) }));
}

// Applies bias and penalties to a row (S-PAR-5). `text` is all preceding tokens; the first `promptLength` are the prompt.
export function adjusted(row, parameters, text, promptLength) {
  const { bias_tokens, bias_values, repetition = Q16, window = Infinity, frequency = NO_PENALTY, presence = NO_PENALTY } = parameters;
  const biases = new Map(bias_tokens?.map((token, i) => [token, bias_values[i] - NO_BIAS]));
  const recent = new Set(repetition === Q16 ? [] : text.slice(-window));
  const penalties = new Map();
  for (const token of text.slice(promptLength)) {
    penalties.set(token, (penalties.get(token) ?? presence - NO_PENALTY) + frequency - NO_PENALTY);
  }
  return row.map(({ token, logit }) => {
    const [bias, penalty] = [biases.get(token) ?? 0, penalties.get(token) ?? 0];
    if (logit === -Infinity || !(bias || penalty || recent.has(token))) return { token, logit };
    let value = fixedLogit(logit) + bias * 2 ** 8;
    if (recent.has(token)) value = Math.floor(value > 0 ? (value * Q16) / repetition : (value * repetition) / Q16);
    value -= penalty * 2 ** 8;
    return { token, logit: Math.fround(clamp(value / Q24, LOGIT_MAX)) };
  });
}
