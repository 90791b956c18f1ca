// The `start`, `stop` and `reset` requests, which manage running nodes by name.

import { Drafter } from './drafter.mjs';
import { Leader } from './leader.mjs';
import { Node } from './node.mjs';
import { MINIMAL_ROLE, choice } from './options.mjs';
import { Stage } from './stage.mjs';
import { TestClient } from './test_session.mjs';
import { asDraftModel, model } from './tm1.mjs';
import { Verifier } from './verifier.mjs';
import { VoterRole } from './voter.mjs';

const MAX_CONTEXT = choice('max_context', 16384, 1000, 2 ** 32 - 1);
const MAX_NODES = choice('verifier max_nodes', 128, 0, 1, 7, 255);

export const LIVE_ROLES = MINIMAL_ROLE ? [MINIMAL_ROLE] : ['client', 'leader', 'drafter', 'verifier', 'voter'];

const nodes = new Map();
let count = 0;

/** Gives the node these roles, with TM-1 as their model. */
function addRoles(node, names) {
  const { config, roles } = node;
  const target = model(config.target ?? 'tm-1:v=4096,s=7');
  const draft = model(config.draft ?? `${target.name},a=52429,d=1`);
  const maxContext = config.max_context ?? MAX_CONTEXT;
  if (names.includes('verifier')) roles.verifier = new Verifier({ target, maxNodes: config.max_nodes ?? MAX_NODES, maxContext });
  if (names.includes('voter')) roles.voter = new VoterRole(node, config.store);
  if (names.includes('leader')) roles.leader = new Leader(node);
  if (names.includes('client')) roles.client = new TestClient(node, target);
  if (names.includes('drafter')) roles.drafter = new Drafter(asDraftModel(draft, maxContext), node.onError);
  if (names.includes('stage')) roles.stage = new Stage({ target, maxContext });
}

export async function start(request) {
  const node = new Node(request, () => {});
  addRoles(node, request.roles);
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
