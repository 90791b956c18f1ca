// The `start`, `stop` and `reset` requests, which manage running nodes by name.

import { Node } from './node.mjs';
import { MINIMAL_ROLE } from './options.mjs';
import { testSession } from './test_session.mjs';

export const LIVE_ROLES = MINIMAL_ROLE ? [MINIMAL_ROLE] : ['client', 'leader', 'drafter', 'verifier', 'voter'];

const nodes = new Map();
let count = 0;

export async function start(request) {
  const node = new Node(request, { openOnLink: (link, target) => testSession(link, target, request.config?.session) });
  const address = await node.start(request.listen);
  const name = `node-${++count}`;
  nodes.set(name, node);
  return { node: name, address, node_id: node.id };
}

export async function stop(name, waitMs) {
  const node = nodes.get(name);
  nodes.delete(name);
  return node ? node.stop(waitMs) : {};
}

export async function reset() {
  await Promise.all([...nodes.keys()].map((name) => stop(name, 0)));
  return {};
}
