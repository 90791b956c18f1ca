// Context window tracking: the usage meter, and which messages are not sent to the model.
// A response has `context`: { size, used } in tokens and { left_out } in messages. `figures.tooLong` marks a rejected
// request: "chat" if dropping old messages would help, "body" if it exceeded the server's body limit, else the longer of
// "system" and "message".

import { contentOf, textOf } from "./chat-tree.js";
import { byId } from "./element.js";

const NEARLY_FULL = 0.85;

// Whether a request was rejected because of its user message, which is then omitted from later requests.
export function isRefused(response) {
  const { tooLong, badImage } = response?.figures ?? {};
  return Boolean((tooLong && tooLong !== "system") || badImage) && !textOf(response);
}

// Returns those messages of a path that are sent to the model.
export const sentMessages = (path) => path.filter((message, index) => contentOf(message) && !isRefused(path[index + 1]));

export function showContextUsage(context) {
  byId("context").hidden = !context;
  if (!context) return;
  const share = Math.min(context.used / context.size, 1) || 0;
  const [used, size] = [context.used, context.size].map((tokens) => Number(tokens).toLocaleString("en"));
  byId("full").value = share;
  byId("full-text").textContent = `${used} of ${size} tokens`;
  byId("context").classList.toggle("nearly", share >= NEARLY_FULL);
}

// Shows the context of a branch's last response. items: the elements of its last messages.
export function showContext(branch, items) {
  const index = branch.findLastIndex(({ context }) => context);
  const context = branch[index]?.context;
  const dropped = new Set(context?.left_out ? sentMessages(branch.slice(0, index)).slice(0, context.left_out) : []);
  items.forEach((item, place) => item.classList.toggle("left-out", dropped.has(branch.at(place - items.length))));
  showContextUsage(context);
}
