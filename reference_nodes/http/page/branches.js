// A chat is a tree of messages: an edited question, or another answer, begins a branch beside the first.
// { id, title, at, last, messages: [{ id, parent, role, ... }] }; `last` is where the branch in sight ends.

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

// The messages in sight, the first one first.
export function path(chat, last = chat.last) {
  const byId = new Map(chat.messages.map((message) => [message.id, message]));
  const found = [];
  for (let message = byId.get(last); message && found.length < byId.size; message = byId.get(message.parent)) found.push(message);
  return found.reverse();
}

// A message and what was said in its place.
export const beside = (chat, message) => chat.messages.filter(({ parent }) => parent === message.parent);

// Brings the branch of a message into sight, up to its newest end.
export function choose(chat, message) {
  let end = message;
  for (let next = message; next; next = chat.messages.findLast(({ parent }) => parent === end.id)) end = next;
  chat.last = end.id;
}

// As the model reads it. A question has `content` and may have `files`, which come first; an answer has `runs`.
export const textOf = ({ content, files = [], runs }) =>
  content === undefined ? runs.map(([text]) => text).join("") : [...files.map(fenced), content].filter(Boolean).join("\n\n");

// The fence is longer than any in the file, so that nothing in it ends it.
function fenced({ name, text }) {
  const fence = "`".repeat((text.match(/`+/g) ?? []).reduce((longest, { length }) => Math.max(longest, length), 2) + 1);
  return `File ${name}:\n${fence}\n${text.replace(/\n$/, "")}\n${fence}`;
}
