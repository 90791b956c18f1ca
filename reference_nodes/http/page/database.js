// IndexedDB with promises.

// A disk that is full lets each request succeed, and then fails their transaction.
export const committed = (transaction) =>
  new Promise((done, failed) => {
    transaction.oncomplete = () => done();
    transaction.onabort = () => {
      const full = transaction.error?.name === "QuotaExceededError";
      failed(full ? new Error("its storage is full") : (transaction.error ?? new Error("its storage was closed")));
    };
  });

// lay(database, older): makes the stores that the older version lacks.
export async function openDatabase(name, version, lay) {
  const request = indexedDB.open(name, version);
  request.onupgradeneeded = ({ oldVersion }) => lay(request.result, oldVersion);
  const opened = await new Promise((done, failed) => {
    request.onsuccess = () => done(request.result);
    request.onerror = () => failed(request.error);
  });
  // A later version of this page, in another tab, may lay it out anew.
  opened.onversionchange = () => opened.close();
  return opened;
}
