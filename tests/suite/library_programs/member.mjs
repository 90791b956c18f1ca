// Arguments: TOKEN ROLE. Prints the node's status five times a second. The drafter counts upwards after token 1.

import { setTimeout as sleep } from 'node:timers/promises';
// biome-ignore lint/correctness/noUnresolvedImports: the test installs the package
import { join, readVocabulary, startClient, startDrafter } from 'dsdp';

const [token, role] = process.argv.slice(2);
const node = await (role === 'client' ? startClient : startDrafter)({
  identity: await join({ directory: `node-${role}`, name: `node-${role}`, token }),
  vocabulary: await readVocabulary('tokenizer.json'),
  name: 'counter',
  maxContext: 100,
  predict: (tokens) => new Float32Array(tokens[0] === 1 ? 200 : 0).fill(9, tokens.at(-1) + 1),
  onError: ({ code, message }) => console.log('reported', code, message),
});
for (;;) {
  const { leaders, expires, problems } = node.status();
  const tokens = [];
  try {
    const request = { prompt: [5], maxTokens: 32, stopTokens: [2, 1, 2], temperature: 0.8, maxDrafters: 0 };
    if (role === 'client') for await (const id of node.generate(request)) tokens.push(id);
  } catch ({ code, message }) {
    console.log('failed', code, message);
  }
  console.log(JSON.stringify({ leaders, expires, problems: problems.length, tokens }));
  await sleep(200);
}
