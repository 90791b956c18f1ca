// Moves chats that were stored whole into the chat store.
//
// Their database is emptied, but not upgraded: a tab of the old web UI may still be open, and could then save nothing.
// What such a tab saves later is merged when a tab of this version is opened or focused.

import { defaultSettings } from "./chat-defaults.js";
import { importChats } from "./chat-store.js";
import { committed, openExistingDatabase, resultOf } from "./database.js";
import { inBrowser } from "./remembered.js";

const LIST_KEY = "dsdp.chats"; // in localStorage

// All chats of those releases shared the settings that are now the defaults.
const merge = (chats) => importChats(chats.map((chat) => ({ ...chat, settings: defaultSettings() })));

async function migrateList() {
  const text = inBrowser.get(LIST_KEY);
  if (!text) return;
  // The ids depend only on the position, so that two tabs that migrate at once make the same messages.
  const withIds = (message, index) => ({ ...message, id: `${index}`, parent: index ? `${index - 1}` : null });
  await merge(JSON.parse(text).map((chat, index) => ({ ...chat, at: Date.now() - index, messages: chat.messages.map(withIds) })));
  if (inBrowser.get(LIST_KEY) === text) inBrowser.set(LIST_KEY, null);
}

// Resolves to the chats, each with the partial text of its running response.
async function readChats(transaction) {
  const [chats, running] = await Promise.all(["chats", "running"].map((store) => resultOf(transaction.objectStore(store).getAll())));
  for (const { id, message: messageId, runs, thought } of running) {
    const message = chats.find((chat) => chat.id === id)?.messages.find((each) => each.id === messageId);
    if (message) Object.assign(message, { runs }, thought && { thought });
  }
  return chats;
}

async function migrateDatabase() {
  const database = await openExistingDatabase("dsdp");
  if (!database) return;
  try {
    const chats = await readChats(database.transaction(["chats", "running"]));
    if (chats.length) await merge(chats);
    const merged = new Map(chats.map((chat) => [chat.id, JSON.stringify(chat)]));
    const transaction = database.transaction(["chats", "running"], "readwrite");
    const current = await readChats(transaction);
    const unchanged = current.filter((chat) => merged.get(chat.id) === JSON.stringify(chat));
    for (const { id } of unchanged) transaction.objectStore("chats").delete(id);
    if (unchanged.length === current.length) transaction.objectStore("running").clear();
    await committed(transaction);
  } finally {
    database.close();
  }
}

// Rejects if the chats cannot be stored. They then stay where they are.
export async function migrateChats() {
  await migrateList();
  await migrateDatabase();
}
