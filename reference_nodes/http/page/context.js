// Context window tracking: the usage meter, and which messages are not sent to the model.
// A response has `context`: { size, used } in tokens and { left_out } in messages. `figures.tooLong` marks a rejected
// request: "chat" if dropping old messages would help, "body" if it exceeded the server's body limit, else "message".

import { contentOf, path, textOf } from "./branches.js";
import { byId } from "./element.js";

const NEARLY = 0.85;

// Whether a request was rejected as too long, or for an image. Its user message is then omitted from later requests.
export const refused = (answer) => Boolean(answer?.figures?.tooLong || answer?.figures?.badImage) && !textOf(answer);

// Returns the messages to send when requesting `answer`.
export const sentFor = (chat, answer) =>
  path(chat, answer.parent).filter((message, place, all) => contentOf(message) && !refused(all[place + 1]));

export function showFull(context) {
  byId("context").hidden = !context;
  if (!context) return;
  const share = Math.min(context.used / context.size, 1) || 0;
  const [used, size] = [context.used, context.size].map((tokens) => Number(tokens).toLocaleString("en"));
  byId("full").value = share;
  byId("full-text").textContent = `${used} of ${size} tokens`;
  byId("context").classList.toggle("nearly", share >= NEARLY);
}

// Shows the context usage of the last visible response. items: the element of each visible message.
export function showContext(chat, items) {
  const messages = path(chat);
  const last = messages.findLast(({ context }) => context);
  const out = new Set(last ? sentFor(chat, last).slice(0, last.context.left_out) : []);
  messages.forEach((message, place) => items[place]?.classList.toggle("left-out", out.has(message)));
  showFull(last?.context);
}
