#!/usr/bin/env node
// Starts the adapter (adapter.mjs) in a child process, because Node.js accepts some TLS settings only on its command line.

import { spawn } from 'node:child_process';
import { fileURLToPath } from 'node:url';
import { minimal } from './arguments.mjs';

const here = (name) => fileURLToPath(new URL(name, import.meta.url));
const variants = minimal ? [`--import=${new URL('variants.mjs', import.meta.url)}`] : [];
const args = [`--openssl-config=${here('tls.cnf')}`, ...variants, here('adapter.mjs'), ...process.argv.slice(2)];
const child = spawn(process.execPath, args, { stdio: 'inherit' });
for (const signal of ['SIGTERM', 'SIGINT', 'SIGHUP']) process.on(signal, () => child.kill(signal));
child.on('exit', (code, signal) => process.exit(signal ? 1 : code));
