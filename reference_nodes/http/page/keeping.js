// Saves chats as they change, notifies listeners such as the chat list, and reports storage errors.

import { byId } from "./element.js";
import { save, saveRunning } from "./store.js";

const called = [];
export const onKept = (listener) => called.push(listener);

export async function keep(chat) {
  chat.at = Date.now();
  for (const listener of called) listener(chat);
  await stored(save(chat));
}

// Saves only the partial text of a chat's running response.
export const keepRunning = (chat, message) => stored(saveRunning(chat, message));

async function stored(saved) {
  try {
    await saved;
  } catch (fault) {
    byId("not-kept").hidden = false;
    byId("not-kept").textContent = `This browser cannot store the chat: ${fault.message}`;
  }
}
