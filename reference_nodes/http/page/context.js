// What the model reads of a chat: how full its context is, and which messages are not in it.
// An answer has `context`: { size, used, left_out }, in tokens and messages. Its `figures.tooLong` says that it was
// refused: "chat" where leaving out old turns would help, "body" where the server did not read it, else "message".

import { path, textOf } from "./branches.js";
import { byId } from "./element.js";

const NEARLY = 0.85;

// The question of such an answer is not sent again with later ones.
export const refused = (answer) => Boolean(answer?.figures?.tooLong) && !textOf(answer);

// The messages that an answer is asked for with.
export const sentFor = (chat, answer) =>
  path(chat, answer.parent).filter((message, place, all) => textOf(message) && !refused(all[place + 1]));

export function showFull(context) {
  byId("context").hidden = !context;
  if (!context) return;
  const share = Math.min(context.used / context.size, 1) || 0;
  const [used, size] = [context.used, context.size].map((tokens) => Number(tokens).toLocaleString("en"));
  byId("full").value = share;
  byId("full-text").textContent = `${used} of ${size} tokens`;
  byId("context").classList.toggle("nearly", share >= NEARLY);
}

// As the last answer in sight found it. items: the element of each message in sight.
export function showContext(chat, items) {
  const messages = path(chat);
  const last = messages.findLast(({ context }) => context);
  const out = new Set(last ? sentFor(chat, last).slice(0, last.context.left_out) : []);
  messages.forEach((message, place) => items[place]?.classList.toggle("left-out", out.has(message)));
  showFull(last?.context);
}
