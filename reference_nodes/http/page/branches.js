// The chat data model: a tree of messages, in which editing a message or regenerating a response starts a branch.
// A chat is { id, title, at, last, messages: [{ id, parent, role, ... }] }; `last` is the end of the visible branch.

export const newId = () => crypto.randomUUID?.() ?? `${Date.now()}-${Math.random()}`;

export function newChat() {
  return { id: newId(), title: "", at: Date.now(), last: null, messages: [] };
}

export function add(chat, message, parent = chat.last) {
  const added = { id: newId(), parent, ...message };
  chat.messages.push(added);
  chat.last = added.id;
  return added;
}

// Returns the messages of the visible branch, oldest first.
export function path(chat, last = chat.last) {
  const byId = new Map(chat.messages.map((message) => [message.id, message]));
  const found = [];
  for (let message = byId.get(last); message && found.length < byId.size; message = byId.get(message.parent)) found.push(message);
  return found.reverse();
}

// Returns all versions of a message, including itself.
export const beside = (chat, message) => chat.messages.filter(({ parent }) => parent === message.parent);

// Switches to a message's branch, following it to its newest end.
export function choose(chat, message) {
  let end = message;
  for (let next = message; next; next = chat.messages.findLast(({ parent }) => parent === end.id)) end = next;
  chat.last = end.id;
}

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
