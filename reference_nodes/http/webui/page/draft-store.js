// Caches the draft model's pieces in IndexedDB. If storage is full or denied, they are downloaded again on each visit.

import { committed, openDatabase } from "./database.js";

const PIECES = "pieces"; // by [digest, number]

// Runs the request that work(pieces) returns. The database is not held open, since a browser may close it at any time.
async function inside(mode, work) {
  const database = await openDatabase("dsdp-draft", 1, (made) => made.createObjectStore(PIECES));
  try {
    const transaction = database.transaction(PIECES, mode);
    const request = work(transaction.objectStore(PIECES));
    await committed(transaction);
    return request.result;
  } finally {
    database.close();
  }
}

// Resolves to a piece's bytes, or undefined.
export const findPiece = (digest, number) => inside("readonly", (pieces) => pieces.get([digest, number])).catch(() => undefined);

// Resolves to whether the piece was stored.
export const keepPiece = (digest, number, bytes) =>
  inside("readwrite", (pieces) => pieces.put(bytes, [digest, number])).then(
    () => true,
    () => false,
  );

export const forgetOthers = (digest) =>
  inside("readwrite", (pieces) => {
    pieces.delete(IDBKeyRange.upperBound([digest], true));
    return pieces.delete(IDBKeyRange.lowerBound([digest, Infinity], true));
  }).catch(() => {});
