// The library: a drafter for the caller's model, and a client. index.d.mts documents it.

import { generate } from './generate.mjs';
import { payloadOf, read } from './messages.mjs';
import { Node } from './node.mjs';
import { TYPES } from './tables.mjs';
import { splitAddress } from './transport.mjs';

export { join } from './membership.mjs';
export { readVocabulary } from './vocabulary.mjs';

const logError = (error) => console.error(`dsdp: ${error.message}`);

async function start(role, { identity, peers = identity.peers, vocabulary, onError = logError }, draftModel) {
  if (!peers?.length) throw new Error('no address of a leader is known; pass `peers`');
  peers.forEach(splitAddress);
  if (!Buffer.isBuffer(vocabulary?.digest)) throw new TypeError('`vocabulary` must be the result of readVocabulary()');
  const node = new Node({ roles: [role], identity, peers }, { draftModel, onError });
  read(TYPES.HELLO.type, payloadOf('HELLO', node.hello())); // Throws now if peers would refuse a name or a size.
  await node.start(false);
  return node;
}

export async function startDrafter(options) {
  const { name, vocabulary, maxContext, predict } = options;
  if (typeof name !== 'string' || !Number.isInteger(maxContext) || typeof predict !== 'function') {
    throw new TypeError('a drafter needs a `name`, an integer `maxContext` and a function `predict`');
  }
  const node = await start('drafter', options, { name, vocabulary, maxContext, predict });
  return { stop: () => node.stop() };
}

export async function startClient(options) {
  const node = await start('client', options);
  return { generate: (request) => generate(node, options.vocabulary, request), stop: () => node.stop() };
}
