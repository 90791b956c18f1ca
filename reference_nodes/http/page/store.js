// Chat storage in IndexedDB. A running response is stored separately from its chat, so saving it costs the same
// however long the chat is.

import { add, newChat } from "./branches.js";
import { committed, openDatabase } from "./database.js";
import { inBrowser } from "./remembered.js";

const OLDER = "dsdp.chats"; // the localStorage key where older versions stored chats, as lists of messages
const [CHATS, RUNNING] = ["chats", "running"];
let database = null;

function lay(database, older) {
  if (older < 1) database.createObjectStore(CHATS, { keyPath: "id" });
  database.createObjectStore(RUNNING, { keyPath: "id" });
}

async function open() {
  const opened = await openDatabase("dsdp", 2, lay);
  const older = JSON.parse(inBrowser.get(OLDER) ?? "[]");
  const transaction = opened.transaction(CHATS, "readwrite");
  older.forEach((chat, number) => transaction.objectStore(CHATS).put(grown(chat, Date.now() - number)));
  await committed(transaction);
  inBrowser.set(OLDER, null);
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
    database = open(); // the browser closed it, for example because the user cleared site data
    return (await database).transaction(stores, mode);
  }
}

// Runs the requests that work(chats, running) returns in one transaction, and resolves to their results.
async function inside(mode, work) {
  const transaction = await begun(mode);
  const requests = work(transaction.objectStore(CHATS), transaction.objectStore(RUNNING));
  await committed(transaction);
  return requests.map(({ result }) => result);
}

// Merges a running response into its chat. running: { id: chat id, message: message id, runs, thought }.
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
