// The chat data model: a tree of messages, in which editing a message or regenerating a response starts a branch.
//
// A chat is { id, title, at, last, size, settings }: the time of its last message, a message on its visible branch, the
// number of its messages, and the values of its settings by field id. `renamedAt` and `settingsAt` order edits for imports.
// A message is { id, parent, order, role, ... }. A response that is still being generated has `answer`, its id on the
// server, and also `request` until the server has accepted it.

const MAX_TITLE_LENGTH = 80;

// crypto.randomUUID is missing on plain HTTP.
export const newId = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");

export const newChat = (id, settings) => ({ id, title: "", at: Date.now(), last: null, size: 0, settings });

// Returns the title that a chat gets from its first message.
export const titleFrom = ({ content = "", files = [] }) => (content.trim() || (files[0]?.name ?? "")).slice(0, MAX_TITLE_LENGTH);

export const byOrder = (a, b) => a.order - b.order;

// Returns the versions of each message, oldest first, by the id of their parent. messages: a Map by id, as below.
export function versionsByParent(messages) {
  const versions = new Map();
  for (const message of [...messages.values()].sort(byOrder)) {
    if (!versions.has(message.parent)) versions.set(message.parent, []);
    versions.get(message.parent).push(message);
  }
  return versions;
}

// Returns a message and its ancestors, oldest first.
export function pathTo(messages, id) {
  const path = [];
  for (let message = messages.get(id); message && path.length < messages.size; message = messages.get(message.parent)) path.push(message);
  return path.reverse();
}

// Returns the path to the chat's `last` message, continued to its newest end.
export function visibleBranch(chat, messages, versions = versionsByParent(messages)) {
  const path = pathTo(messages, chat.last);
  for (let next; (next = versions.get(path.at(-1)?.id ?? null)); ) path.push(next.at(-1));
  return path;
}

// Returns the number of characters in a response, including its reasoning.
export const lengthOf = ({ runs, thought = "" }) => runs.reduce((sum, [text]) => sum + text.length, thought.length);

// Returns the text sent to the model. A user message has `content` and optional `files`, which come first; a response has `runs`.
export const textOf = ({ content, files = [], runs }) =>
  content === undefined ? runs.map(([text]) => text).join("") : [...files.filter(({ image }) => !image).map(fenced), content].filter(Boolean).join("\n\n");

export const imagesOf = ({ files = [] }) => files.map(({ image }) => image).filter(Boolean);

// Returns a message's content in the format of Chat Completions.
export function contentOf(message, detail) {
  const parts = imagesOf(message).map((url) => ({ type: "image_url", image_url: { url, detail } }));
  return parts.length ? [...parts, { type: "text", text: textOf(message) }] : textOf(message);
}

// The fence is longer than any in the file, so the file's content cannot close it.
function fenced({ name, text }) {
  const fence = "`".repeat((text.match(/`+/g) ?? []).reduce((longest, { length }) => Math.max(longest, length), 2) + 1);
  return `File ${name}:\n${fence}\n${text.replace(/\n$/, "")}\n${fence}`;
}
