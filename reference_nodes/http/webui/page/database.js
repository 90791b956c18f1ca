// Promise wrappers for IndexedDB.

import { scoped } from "./base-url.js";

// Waits for the whole transaction: on a full disk, each request succeeds and only the transaction fails.
export const committed = (transaction) =>
  new Promise((done, failed) => {
    transaction.oncomplete = () => done();
    transaction.onabort = () => {
      const full = transaction.error?.name === "QuotaExceededError";
      failed(full ? new Error("its storage is full") : (transaction.error ?? new Error("its storage was closed")));
    };
  });

export const resultOf = (request) =>
  new Promise((done, failed) => {
    request.onsuccess = () => done(request.result);
    request.onerror = () => failed(request.error);
  });

// create(database, transaction): creates the object stores of a new database.
export async function openDatabase(name, version, create) {
  const request = indexedDB.open(scoped(name), version);
  request.onupgradeneeded = () => create(request.result, request.transaction);
  const opened = await resultOf(request);
  // Do not block a schema upgrade by a newer version of the web UI in another tab.
  opened.onversionchange = () => opened.close();
  return opened;
}

// Resolves to null if there is no such database, or the browser denies storage.
export async function openExistingDatabase(name) {
  try {
    // Listing is much faster than an aborted creation, but Firefox lacks it before version 126.
    if ((await indexedDB.databases?.())?.every((each) => each.name !== scoped(name))) return null;
    return await openDatabase(name, undefined, (_, transaction) => transaction.abort());
  } catch {
    return null;
  }
}
