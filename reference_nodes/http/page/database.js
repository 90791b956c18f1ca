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

// lay(database, older): creates the object stores that version `older` lacks.
export async function openDatabase(name, version, lay) {
  const request = indexedDB.open(scoped(name), version);
  request.onupgradeneeded = ({ oldVersion }) => lay(request.result, oldVersion);
  const opened = await new Promise((done, failed) => {
    request.onsuccess = () => done(request.result);
    request.onerror = () => failed(request.error);
  });
  // Do not block a schema upgrade by a newer version of the web UI in another tab.
  opened.onversionchange = () => opened.close();
  return opened;
}
