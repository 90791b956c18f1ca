// Command-line options. `--minimal ROLE` limits the node to one role and the documents that this role needs. `--seed N`
// then selects its behavior wherever the specification allows several, which tests the suite for false failures.

import crypto from 'node:crypto';
import { parseArgs } from 'node:util';

const ROLE_NAMES = ['client', 'leader', 'drafter', 'verifier', 'voter', 'stage'];

function parse() {
  try {
    const { values } = parseArgs({ options: { minimal: { type: 'string' }, seed: { type: 'string' } } });
    const { minimal, seed } = values;
    if (minimal !== undefined && !ROLE_NAMES.includes(minimal)) throw new Error(`unknown role '${minimal}'`);
    if (seed !== undefined && minimal === undefined) throw new Error('--seed needs --minimal');
    if (seed !== undefined && !/^\d+$/.test(seed)) throw new Error(`the seed '${seed}' is not a natural number`);
    return values;
  } catch (error) {
    process.stderr.write(`${error.message}\noptions: [--minimal ${ROLE_NAMES.join('|')} [--seed N]]\n`);
    return process.exit(2);
  }
}

const { minimal, seed } = parse();

export const MINIMAL_ROLE = minimal;
export const EXTENSIONS = { cluster: !minimal, quorum: !minimal || minimal === 'voter', layers: minimal === 'stage' };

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
