// Arguments: TOKEN LEADER. Runs sessions as a client and a drafter, and prints its memory after each 2,000.

import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
// biome-ignore lint/correctness/noUnresolvedImports: the test installs the package
import { join, readVocabulary, startClient, startDrafter } from 'dsdp';

const [token, leader] = process.argv.slice(2);
const identity = await join({ directory: 'identity', token });
const options = { identity, peers: [leader], vocabulary: await readVocabulary('tokenizer.json') };
let drafted = 0;
let waiting = 0;

async function predict(tokens, { signal, cached }) {
  if (!cached) drafted++;
  if (tokens[0] % 5 === 0) throw new Error('a broken model');
  if (!cached) return [[7, 0]];
  waiting++;
  await once(signal, 'abort');
  waiting--;
  return [];
}

const drafter = await startDrafter({ ...options, name: 'stuck', maxContext: 999, predict, onError: () => {} });
const client = await startClient(options);
const { signal } = new AbortController();

async function run() {
  for (let i = 0; i < 250; i++) {
    const maxTokens = i % 3 ? 2 : undefined;
    for await (const _ of client.generate({ prompt: Array(16).fill(i), maxTokens, signal })) if (!maxTokens) break;
  }
}

while (drafted < 10000) {
  await Promise.all(Array.from({ length: 8 }, run));
  while (waiting) await sleep(10);
  globalThis.gc();
  await sleep(100); // Buffers are freed in the background.
  globalThis.gc();
  const { heapUsed, arrayBuffers } = process.memoryUsage();
  console.log(heapUsed + arrayBuffers);
}
await Promise.all([drafter.stop(), client.stop()]);
