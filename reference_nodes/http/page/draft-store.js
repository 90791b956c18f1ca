// The pieces of the draft model in this browser's own database. Where that is full or refused, they are fetched again.

import { committed, openDatabase } from "./database.js";

const PIECES = "pieces"; // by [digest, number]

// work(pieces): a request, whose result comes back. The database is not held open: a browser may close it at any time.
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

// Promises its bytes, or undefined.
export const findPiece = (digest, number) => inside("readonly", (pieces) => pieces.get([digest, number])).catch(() => undefined);

// Promises whether it is kept.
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
