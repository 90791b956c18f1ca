// Exports chats to a JSON file, and validates such a file for import.

import { element } from "./element.js";
import { isStoredImage } from "./images.js";

const KIND = "dsdp-chats";

export function writeChats(chats) {
  // Versions 2 (text files) and 3 (images) make an older web UI reject attachments that it would otherwise silently omit from requests.
  const attached = chats.flatMap(({ messages }) => messages.flatMap(({ files = [] }) => files));
  const version = attached.some(({ image }) => image) ? 3 : attached.length ? 2 : 1;
  const text = JSON.stringify({ kind: KIND, version, chats }, null, 1);
  const address = URL.createObjectURL(new Blob([text], { type: "application/json" }));
  element("a", { href: address, download: `${KIND}-${new Date().toISOString().slice(0, 10)}.json` }).click();
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}

// Parses an exported file. Throws an Error that says what is wrong.
export function readChats(text) {
  const { kind, version, chats } = JSON.parse(text) ?? {};
  if (kind !== KIND || !Array.isArray(chats)) throw new Error("it is not a DSDP chat export");
  if (![1, 2, 3].includes(version)) throw new Error(`it has format version ${version}; only versions 1 to 3 are supported`);
  chats.forEach((chat, number) => {
    if (!isChat(chat)) throw new Error(`chat ${number + 1} is damaged`);
  });
  return chats;
}

const isText = (value) => typeof value === "string";
const isRun = (run) => Array.isArray(run) && isText(run[0]) && (run[1] === null || isText(run[1]));
const isFile = (file) => isText(file?.name) && ("image" in file ? isStoredImage(file.image) : isText(file.text));

function isChat(chat) {
  return isText(chat?.id) && isText(chat.title) && Number.isFinite(chat.at) && Array.isArray(chat.messages) && chat.messages.every(isMessage);
}

function isMessage(message) {
  if (!isText(message?.id) || !(message.parent === null || isText(message.parent))) return false;
  if (!isText(message.thought ?? "")) return false;
  if ("files" in message && !(Array.isArray(message.files) && message.files.every(isFile))) return false;
  return message.role === "user" ? isText(message.content) : message.role === "assistant" && Array.isArray(message.runs) && message.runs.every(isRun);
}
