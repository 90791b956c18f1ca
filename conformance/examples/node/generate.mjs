// Runs one client session as an async generator of tokens.

import crypto from 'node:crypto';
import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { payloadOf, read } from './messages.mjs';
import { FINISH, METHODS, ROLES } from './registry.mjs';
import { TYPES } from './tables.mjs';

const LEADER_TIMEOUT_MS = 30000;
const POLL_INTERVAL_MS = 20;
const UNLIMITED = 2 ** 32 - 1;
const ENGINE_TARGET = /^(sidecar-[0-9a-f]{8}|vllm-[0-9a-f]{12})$/;
const Q16 = 65536;

function openFields(vocabulary, request) {
  const { prompt, maxTokens = UNLIMITED, stopTokens = [], model = '', maxDrafters = 8, ...sampling } = request;
  const { temperature = 0, topK = 0, topP = 1, seed = crypto.randomBytes(8).readBigUInt64BE(), ...unknown } = sampling;
  for (const name of Object.keys(unknown)) throw new TypeError(`\`${name}\` is not a request option`);
  const isToken = (token) => Number.isInteger(token) && token >= 0 && token < vocabulary.size;
  if (!Array.isArray(prompt) || !prompt.every(isToken) || !stopTokens.every(isToken)) {
    throw new RangeError(`\`prompt\` and \`stopTokens\` must be arrays of token ids below ${vocabulary.size}`);
  }
  for (const [name, value] of Object.entries({ maxTokens, maxDrafters, temperature, topK, topP, seed })) {
    if (!(value >= 0)) throw new RangeError(`\`${name}\` must be a number that is not negative`);
  }
  const fixedPoint = (value) => value && Math.max(Math.round(value * Q16), 1);
  const contract = {
    prompt: [...prompt],
    sampling: {
      method: METHODS.COUPLED,
      temperature: fixedPoint(temperature),
      top_k: topK,
      top_p: fixedPoint(topP),
      seed: BigInt(seed),
    },
    max_tokens: maxTokens,
    stop_tokens: [...new Set(stopTokens)].sort((a, b) => a - b),
    vocabulary_size: vocabulary.size,
    vocabulary_digest: vocabulary.digest,
    model,
    commit_profile: 0,
  };
  const fields = { session: crypto.randomBytes(16), contract, max_drafters: maxDrafters, origins: 0 };
  read(TYPES.OPEN.type, payloadOf('OPEN', fields)); // Checks the ranges of the wire format.
  return fields;
}

const targetsOf = (link) => link.connection.hello.in.fields.models.filter(({ role }) => role === ROLES.verifier);

/** Whether a leader belongs to an inference engine, and serves only its sessions. */
const isEngine = (link) => targetsOf(link).some(({ name, profile }) => !profile && ENGINE_TARGET.test(name));

/** Waits for a link to a leader, and prefers one that has a target itself. */
async function findLeader(node, signal) {
  for (let waited = 0; waited < LEADER_TIMEOUT_MS && !node.stopped; waited += POLL_INTERVAL_MS) {
    if (node.problems.has('revocation')) throw node.trust.refusal;
    const leaders = node.leaders.filter((link) => !isEngine(link));
    if (leaders.length) return leaders.find((link) => targetsOf(link).length) ?? leaders[0];
    await sleep(POLL_INTERVAL_MS, undefined, { signal });
  }
  if (node.stopped) throw new Error('the client is stopped');
  const problems = [...node.problems.values()].map(({ message }) => `; ${message}`).join('');
  throw node.trust.refusal ?? new Error(`no leader is reachable at ${node.dialer.addresses.join(', ')}${problems}`);
}

export async function* generate(node, vocabulary, { signal, ...request }) {
  const fields = openFields(vocabulary, request);
  const { client } = node.roles;
  const stream = client.open(await findLeader(node, signal), fields);
  const close = () => {
    client.close(stream);
    stream.emit('change');
  };
  signal?.addEventListener('abort', close); // The caller may never resume this generator.
  try {
    let delivered = 0;
    while (delivered < stream.tokens.length || !stream.done) {
      signal?.throwIfAborted();
      if (delivered < stream.tokens.length) yield stream.tokens[delivered++];
      else await once(stream, 'change');
    }
    signal?.throwIfAborted();
    if (stream.finish === undefined) {
      if (node.problems.has('revocation')) throw node.trust.refusal;
      const detail = stream.errorText ? `: ${JSON.stringify(stream.errorText)}` : '';
      throw Object.assign(new Error(`the session failed with ${stream.error}${detail}`), { code: stream.error });
    }
    return Object.keys(FINISH).find((name) => FINISH[name] === stream.finish) ?? String(stream.finish);
  } finally {
    signal?.removeEventListener('abort', close);
    close();
  }
}
