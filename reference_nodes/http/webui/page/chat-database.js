// Transactions on the chat records, for chat-store.js. If the browser cannot store a chat, it stays in this tab's memory.
//
// work(transaction) is an async function that awaits nothing but the transaction's get and getAll.

import { committed, openDatabase, resultOf } from "./database.js";

// Each record's key is [chat id, name]. This gives the name, by object store.
const NAME_OF = {
  chats: () => "",
  messages: ({ id }) => id,
  drafts: ({ name }) => name,
  texts: () => "",
  responses: ({ answer }) => answer,
};
const STORES = Object.keys(NAME_OF);
const memory = new Map(); // the chats that could not be stored: chat id → object store → name → record
let connection = null;
let queue = Promise.resolve();
let reportError = () => {};

// listener(error): called when a chat cannot be stored.
export const onStorageError = (listener) => (reportError = listener);

const connect = () => openDatabase("dsdp-chats", 1, (database) => STORES.forEach((store) => database.createObjectStore(store)));

async function begin(mode) {
  connection ??= connect();
  try {
    return (await connection).transaction(STORES, mode);
  } catch {
    connection = connect(); // The browser closes it when the user clears site data.
    return (await connection).transaction(STORES, mode);
  }
}

async function inDatabase(mode, work) {
  const transaction = await begin(mode);
  const range = (chatId) => (chatId === undefined ? null : IDBKeyRange.bound([chatId], [chatId, []]));
  const running = work({
    get: (store, chatId, name = "") => resultOf(transaction.objectStore(store).get([chatId, name])),
    getAll: (store, chatId) => resultOf(transaction.objectStore(store).getAll(range(chatId))),
    put: (store, chatId, record) => transaction.objectStore(store).put(record, [chatId, NAME_OF[store](record)]),
    delete: (store, chatId, name) => transaction.objectStore(store).delete(name === undefined ? range(chatId) : [chatId, name]),
  });
  // Without the abort, the writes before an exception would be committed.
  running.catch(() => transaction.abort()).catch(() => {});
  await committed(transaction);
  return running;
}

const recordsInMemory = (store, chatId) => memory.get(chatId)?.[store] ?? new Map();
const memoryTransaction = {
  get: async (store, chatId, name = "") => structuredClone(recordsInMemory(store, chatId).get(name)),
  getAll: async (store, chatId) =>
    structuredClone((chatId === undefined ? [...memory.keys()] : [chatId]).flatMap((id) => [...recordsInMemory(store, id).values()])),
  put(store, chatId, record) {
    if (!memory.has(chatId)) memory.set(chatId, Object.fromEntries(STORES.map((each) => [each, new Map()])));
    memory.get(chatId)[store].set(NAME_OF[store](record), structuredClone(record));
  },
  delete: (store, chatId, name) => (name === undefined ? recordsInMemory(store, chatId).clear() : recordsInMemory(store, chatId).delete(name)),
};

// A tab's transactions run in the order of the calls, also when one of them moves a chat into memory.
function inOrder(run) {
  const result = queue.then(run);
  queue = result.catch(() => {});
  return result;
}

const isAvailable = () => begin("readonly").then(Boolean, () => false);

// Reads the records of one chat.
export const read = (chatId, work) =>
  inOrder(async () => (memory.has(chatId) || !(await isAvailable()) ? work(memoryTransaction) : inDatabase("readonly", work)));

// Reads one object store of all chats. Its records must have `chatId`, or else the chat's `id`.
export const readAll = (store) =>
  inOrder(async () => {
    const stored = (await isAvailable()) ? await inDatabase("readonly", (transaction) => transaction.getAll(store)) : [];
    return [...stored.filter(({ chatId, id }) => !memory.has(chatId ?? id)), ...(await memoryTransaction.getAll(store))];
  });

// Changes the records of one chat.
export const write = (chatId, work) =>
  inOrder(async () => {
    if (memory.has(chatId)) return work(memoryTransaction);
    try {
      return await inDatabase("readwrite", work);
    } catch (error) {
      reportError(error);
      const copy = (transaction) => Promise.all(STORES.map((store) => transaction.getAll(store, chatId)));
      const stored = await inDatabase("readonly", copy).catch(() => []);
      stored.forEach((records, index) => records.forEach((record) => memoryTransaction.put(STORES[index], chatId, record)));
      return work(memoryTransaction);
    }
  });

// Like write, but also changes the stored copy of a chat that has moved into memory.
export const writeAllCopies = (chatId, work) =>
  Promise.all([write(chatId, work), inOrder(() => memory.has(chatId) && inDatabase("readwrite", work).catch(reportError))]);

// Deletes the stored copy of a chat that has moved into memory. On a full disk, only a transaction without puts succeeds.
export const deleteStoredCopy = (chatId) =>
  inOrder(() => memory.has(chatId) && inDatabase("readwrite", async (transaction) => STORES.forEach((store) => transaction.delete(store, chatId))).catch(reportError));

// Changes any number of chats, all or none. Rejects if the browser cannot store them.
export const writeAll = (work) => inOrder(() => inDatabase("readwrite", work));
