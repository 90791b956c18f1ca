// Parses the adapter's command line.

import { parseArgs } from 'node:util';
import { ROLES } from './registry.mjs';

const ROLE_NAMES = Object.keys(ROLES);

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

export const { minimal, seed } = parse();
