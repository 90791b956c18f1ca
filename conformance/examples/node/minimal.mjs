// What the adapter offers under `--minimal ROLE`: only the functions and messages that the role itself uses.

import { OPENINGS } from './connection.mjs';
import { MINIMAL_ROLE } from './options.mjs';
import { TYPES } from './tables.mjs';

const COMMON = ['decode', 'encode', 'start', 'negotiate'];
const SAMPLING = ['philox', 'word', 'tables', 'fixed', 'choose', 'tm1_name', 'tm1_row', 'tm1_stream', 'tm1_offer'];
const BY_ROLE = {
  client: ['prefix', 'vocabulary'],
  leader: ['prefix', 'trie', 'check_propose', 'check_verdict'],
  drafter: ['prefix', 'vocabulary', 'drafter'],
  verifier: ['prefix', 'vocabulary', 'verdict', 'check_verify', ...SAMPLING],
  voter: ['prefix', 'voter'],
  stage: ['vocabulary', 'tm1_layers'],
};

export const supports = (name) => !MINIMAL_ROLE || COMMON.includes(name) || BY_ROLE[MINIMAL_ROLE].includes(name);

export const sends = (name) => !MINIMAL_ROLE || ['any', MINIMAL_ROLE].some((role) => TYPES[name]?.from.includes(role));

export function receives(name) {
  const { plane, from } = TYPES[name];
  if (!MINIMAL_ROLE || from.includes('any')) return true;
  if (OPENINGS[name]) return OPENINGS[name].answerer === MINIMAL_ROLE;
  const fromPeer = (own, peer) => own === MINIMAL_ROLE && from.includes(peer);
  return Object.values(OPENINGS)
    .filter((kind) => kind.plane === plane)
    .some(({ opener, answerer }) => fromPeer(opener, answerer) || fromPeer(answerer, opener));
}
