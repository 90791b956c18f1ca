// Grammars, bias, penalties and min-p (SPEC.md sections 11.7 and 17.8). The live node does not offer the PARAMETERS
// feature; these are only its rules, as a starting point for adding it. A row is a list of [token, logit].

import * as cbor from './cbor.mjs';
import { choose } from './coupled.mjs';
import { F } from './fixed.mjs';
import { fieldsOf, readFields } from './messages.mjs';
import { Refusal, refuse } from './refusal.mjs';
import { contextOf, model, row as rowOf } from './tm1.mjs';

const invalid = (text, clause = 'S-PAR-1') => refuse('CONTRACT_INVALID', clause, text);

/** Parses a contract's parameter map, as a node that applies it must (S-PAR-1). */
export function read(data, { stop_tokens: stops, vocabulary_size: size }) {
  const table = fieldsOf('Parameters');
  let asked;
  try {
    const map = cbor.decode(data);
    if (!(map instanceof Map)) throw invalid('`parameters` hold no map');
    for (const key of map.keys()) {
      if (!table.some((field) => field.key === key)) throw refuse('PARAMETERS_UNSUPPORTED', 'S-PAR-1', `no key ${key} is known here`);
    }
    asked = readFields(table, map, 'parameters.', false);
  } catch (error) {
    if (!(error instanceof Refusal) || error.layer === 'session') throw error;
    throw invalid(error.text);
  }
  const parts = ['engine', 'kind', 'grammar'].filter((name) => asked[name] !== undefined);
  if (parts.length % 3) throw invalid(`only ${parts} of a grammar`);
  const { bias_tokens: tokens = [], bias_values: values = [] } = asked;
  if (tokens.length !== values.length) throw invalid(`${values.length} values for ${tokens.length} tokens`);
  if (tokens.some((token, i) => i && token <= tokens[i - 1])) throw invalid('biased tokens that do not ascend');
  if (tokens.length && tokens.at(-1) >= size) throw invalid(`a bias for ${tokens.at(-1)}, outside the vocabulary`);
  if (asked.grammar && !stops.length) throw invalid('a grammar without a stop token', 'S-PAR-4');
  return asked;
}

/** A row after bias and penalties (S-PAR-5). */
export function adjusted(row, asked, prompt, stream) {
  const { window = Infinity, repetition = 65536, frequency = 131072, presence = 131072 } = asked;
  const text = [...prompt, ...stream];
  const latest = new Set(text.slice(Math.max(0, text.length - window)));
  return row.map(([token, logit]) => {
    const place = (asked.bias_tokens ?? []).indexOf(token);
    const bias = place < 0 ? 0 : asked.bias_values[place] - 6553600;
    const repeated = latest.has(token) && repetition !== 65536;
    const times = stream.filter((said) => said === token).length;
    const penalty = times && times * (frequency - 131072) + (presence - 131072);
    const penalised = times && (frequency !== 131072 || presence !== 131072);
    if (logit === -Infinity || !(bias || repeated || penalised)) return [token, logit];
    let u = BigInt(F(logit)) + BigInt(bias) * 256n;
    if (repeated) u = u > 0n ? (u * 65536n) / BigInt(repetition) : (u * BigInt(repetition)) >> 16n;
    u -= BigInt(penalty) * 256n;
    const most = 2 ** 52;
    return [token, Math.fround(Math.min(Math.max(Number(u), -most), most) / 2 ** 24)];
  });
}

/** Refuses a grammar that is not a valid state table (S-PAR-7). */
function checkTable(table) {
  const wrong = (text) => refuse('GRAMMAR_INVALID', 'S-PAR-8', text);
  const count = table.length / 5;
  if (!Number.isInteger(count) || count < 1 || count > 51) throw wrong(`a table of ${table.length} bytes`);
  for (let state = 0; state < count; state++) {
    const [first, ...after] = table.subarray(5 * state, 5 * state + 5);
    if (first < 1 || first > 31) throw wrong(`state ${state} begins with ${first}`);
    if (Math.max(...after) >= count) throw wrong(`state ${state} leads to state ${Math.max(...after)}`);
  }
}

/** Tokens that may follow a stream (S-PAR-4, S-PAR-7). */
export function legal(table, size, stops, stream) {
  checkTable(table);
  const state = stream.reduce((at, token) => table[5 * at + 1 + (token % 4)], 0);
  const first = table[5 * state];
  const may = (token) => (stops.includes(token) ? first & 16 : (first >> token % 4) & 1);
  return Array.from({ length: size }, (_, token) => token).filter(may);
}

/** Filters a row to the tokens that the grammar allows (S-PAR-4). */
function constrained(row, allowed) {
  const kept = row.filter(([token, logit]) => logit !== -Infinity && allowed.includes(token));
  return kept.length ? kept : allowed.map((token) => [token, 0]);
}

/** Generates a contract's stream on its TM-1 target, up to a stop token or the length limit (S-PAR-2). */
export function streamOf(contract, asked) {
  const { prompt, stop_tokens: stops, max_tokens: most } = contract;
  const target = model(contract.model);
  const sampling = { ...contract.sampling, seed: BigInt(contract.sampling.seed), min_p: asked.min_p };
  const stream = [];
  while (stream.length < most && !stops.includes(stream.at(-1))) {
    const text = [...prompt, ...stream];
    let row = rowOf(target, contextOf(text));
    if (asked.grammar) row = constrained(row, legal(asked.grammar, target.v, stops, stream));
    stream.push(choose(adjusted(row, asked, prompt, stream), sampling, BigInt(text.length)).token);
  }
  return stream;
}
