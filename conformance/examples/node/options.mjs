// Command-line options. `--minimal ROLE` limits the node to one role and the documents that this role needs. `--seed N`
// then selects its behavior wherever the specification allows several, which tests the suite for false failures.

import crypto from 'node:crypto';
import { minimal, seed } from './arguments.mjs';
import { ROLES } from './registry.mjs';

const ROLE_NAMES = Object.keys(ROLES);

export const MINIMAL_ROLE = minimal;
export const EXTENSIONS = { quorum: !minimal || minimal === 'voter', layers: minimal === 'stage' };

/** The choices that differ from their defaults, by name. */
export const CHOICES = {};

/**
 * Returns one of several legal values: the first by default, or one that depends on the seed, role and name.
 * A name that begins with a role applies only to that role.
 */
export function choice(name, ...values) {
  const [role] = name.split(' ');
  if (seed === undefined || (ROLE_NAMES.includes(role) && role !== minimal)) return values[0];
  const index = crypto.createHash('sha256').update(`${seed}/${minimal}/${name}`).digest().readUInt32BE() % values.length;
  if (index) CHOICES[name] = values[index];
  return values[index];
}
