// Chats in this browser's own database. What has come of a running answer lies beside its chat: however long that is,
// keeping a few words more costs the same.

import { add, newChat } from "./branches.js";

const OLDER = "dsdp.chats"; // where they were kept before, as lists of messages
const [CHATS, RUNNING] = ["chats", "running"];
let database = null;

const asked = (request) =>
  new Promise((done, failed) => {
    request.onsuccess = () => done(request.result);
    request.onerror = () => failed(request.error);
  });

async function open() {
  const request = indexedDB.open("dsdp", 2);
  request.onupgradeneeded = ({ oldVersion }) => {
    if (oldVersion < 1) request.result.createObjectStore(CHATS, { keyPath: "id" });
    request.result.createObjectStore(RUNNING, { keyPath: "id" });
  };
  const opened = await asked(request);
  // A later version of this page, in another tab, may lay it out anew.
  opened.onversionchange = () => opened.close();
  const older = JSON.parse(localStorage.getItem(OLDER) ?? "[]");
  const store = opened.transaction(CHATS, "readwrite").objectStore(CHATS);
  await Promise.all(older.map((chat, number) => asked(store.put(grown(chat, Date.now() - number)))));
  localStorage.removeItem(OLDER);
  return opened;
}

function grown({ id, title, messages }, at) {
  const chat = { ...newChat(), id, title, at };
  for (const message of messages) add(chat, message);
  return chat;
}

async function begun(mode) {
  const stores = [CHATS, RUNNING];
  database ??= open();
  try {
    return (await database).transaction(stores, mode);
  } catch (fault) {
    if (fault.name !== "InvalidStateError") throw fault;
    database = open(); // the browser has closed it, as where somebody clears what pages keep
    return (await database).transaction(stores, mode);
  }
}

// work(chats, running): requests, whose results come back.
async function inside(mode, work) {
  const transaction = await begun(mode);
  return Promise.all(work(transaction.objectStore(CHATS), transaction.objectStore(RUNNING)).map(asked));
}

// running: { id: the chat's, message: that one's, runs, thought }.
function joined(chat, running) {
  const message = running && chat?.messages.find(({ id }) => id === running.message);
  if (message) Object.assign(message, { runs: running.runs }, running.thought && { thought: running.thought });
  return chat;
}

export async function all() {
  const [chats, running] = await inside("readonly", (chats, running) => [chats.getAll(), running.getAll()]);
  const byChat = new Map(running.map((each) => [each.id, each]));
  return chats.map((chat) => joined(chat, byChat.get(chat.id)));
}

export const find = async (id) => joined(...(await inside("readonly", (chats, running) => [chats.get(id), running.get(id)])));
export const save = (chat) => inside("readwrite", (chats, running) => [chats.put(chat), running.delete(chat.id)]);
export const saveRunning = (chat, { id, runs, thought }) =>
  inside("readwrite", (_, running) => [running.put({ id: chat.id, message: id, runs, thought })]);
export const remove = (id) => inside("readwrite", (chats, running) => [chats.delete(id), running.delete(id)]);
