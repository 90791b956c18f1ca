// Identifies a vocabulary by its size and digest (S-11).

import { createHash } from 'node:crypto';
import { readFile } from 'node:fs/promises';

const MAX_SIZE = 2 ** 24;

/** S-11: the digest of all vocabulary entries, each prefixed with its length. */
export function vocabularyDigest(entries) {
  const hash = createHash('sha256');
  const length = Buffer.alloc(4);
  for (const entry of entries) {
    length.writeUInt32BE(entry.length);
    hash.update(length).update(entry);
  }
  return hash.digest();
}

export async function readVocabulary(path) {
  const { model, added_tokens: added } = JSON.parse(await readFile(path, 'utf8'));
  if (!model?.vocab) throw new Error(`${path} has no model.vocab; pass the target's tokenizer.json`);
  // A Unigram model lists [text, score] in the order of the ids.
  const pairs = Array.isArray(model.vocab) ? model.vocab.map(([text], id) => [text, id]) : Object.entries(model.vocab);
  for (const { content, id } of added ?? []) pairs.push([content, id]);
  const entries = [];
  for (const [text, id] of pairs) {
    if (!Number.isInteger(id) || id < 0 || id >= MAX_SIZE) throw new Error(`${path} has the invalid token id ${id}`);
    entries[id] = text;
  }
  return { size: entries.length, digest: vocabularyDigest(Array.from(entries, (text) => Buffer.from(text ?? ''))) };
}
