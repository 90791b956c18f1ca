// Samples the rows that cases.json describes. Prints the token, the margin, five siblings and the best time in ms.

import { readFileSync } from 'node:fs';

const { choose, siblings } = await import(new URL('coupled.mjs', import.meta.resolve('dsdp')));

for (const { file, temperature, topK, topP, seed, position, repeats, pairs } of JSON.parse(readFileSync('cases.json'))) {
  const logits = new Float32Array(new Uint8Array(readFileSync(file)).buffer);
  const row = pairs ? Array.from(logits, (logit, token) => [token, logit]).reverse() : logits;
  const sampling = { temperature, top_k: topK, top_p: topP, seed };
  let best = Infinity;
  let chosen;
  for (let i = 0; i < repeats; i++) {
    const start = performance.now();
    chosen = choose(row, sampling, position);
    best = Math.min(best, performance.now() - start);
  }
  console.log(JSON.stringify([chosen.token, chosen.margin, siblings(row, sampling, position, 5), best]));
}
