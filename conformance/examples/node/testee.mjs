#!/usr/bin/env node
// Starts the adapter (door.mjs) in a child process, because Node.js accepts some TLS settings only on its command line.

import { spawn } from 'node:child_process';
import { fileURLToPath } from 'node:url';

const here = (name) => fileURLToPath(new URL(name, import.meta.url));
const child = spawn(process.execPath, [`--openssl-config=${here('tls.cnf')}`, here('door.mjs')], { stdio: 'inherit' });
for (const signal of ['SIGTERM', 'SIGINT', 'SIGHUP']) process.on(signal, () => child.kill(signal));
child.on('exit', (code, signal) => process.exit(signal ? 1 : code));
