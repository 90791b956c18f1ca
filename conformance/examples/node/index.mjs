// The library: a drafter for the caller's model, and a client. index.d.mts documents it.

import { splitAddress } from './addresses.mjs';
import { Client } from './client.mjs';
import { Drafter } from './drafter.mjs';
import { generate } from './generate.mjs';
import { payloadOf, read } from './messages.mjs';
import { Node } from './node.mjs';
import { TYPES } from './tables.mjs';

export { join } from './membership.mjs';
export { readVocabulary } from './vocabulary.mjs';

const logError = (error) => console.error(`dsdp: ${error.message}`);

async function start(role, { identity, peers, vocabulary, onError = logError }, makeRole) {
  const addresses = peers ?? identity.peers;
  if (!addresses?.length) throw new Error('no address of a leader is known; pass `peers`, or a new join token');
  addresses.forEach(splitAddress);
  if (!Buffer.isBuffer(vocabulary?.digest)) throw new TypeError('`vocabulary` must be the result of readVocabulary()');
  const node = new Node({ roles: [role], identity, peers }, onError);
  node.roles[role] = makeRole(node);
  read(TYPES.HELLO.type, payloadOf('HELLO', node.hello())); // Throws now if peers would refuse a name or a size.
  await node.start(false);
  if (identity.joinError) onError(identity.joinError);
  return node;
}

const controlsOf = (node) => ({
  status: () => ({
    leaders: node.leaders.map((link) => link.address),
    expires: new Date(node.trust.certificate.validTo),
    problems: [...node.problems.values()],
  }),
  stop: () => node.stop(),
});

export async function startDrafter(options) {
  const { name, vocabulary, maxContext, predict } = options;
  if (typeof name !== 'string' || !Number.isInteger(maxContext) || typeof predict !== 'function') {
    throw new TypeError('a drafter needs a `name`, an integer `maxContext` and a function `predict`');
  }
  const model = { name, vocabulary, maxContext, predict };
  return controlsOf(await start('drafter', options, (node) => new Drafter(model, node.onError)));
}

export async function startClient(options) {
  const node = await start('client', options, (owner) => new Client(owner));
  return { generate: (request) => generate(node, options.vocabulary, request), ...controlsOf(node) };
}
