// The open conversation: sending, stopping, regenerating and continuing responses, and switching branches.

import { AnswerView } from "./answer.js";
import { attached, detachAll } from "./attaching.js";
import { add, beside, choose, contentOf, imagesOf, newChat, path, textOf } from "./branches.js";
import { refused, sentFor, showContext } from "./context.js";
import { copyButton } from "./copying.js";
import { button, byId, element } from "./element.js";
import { ask, events, pause } from "./events.js";
import { hear, leave, readOn, running, stop } from "./hearing.js";
import { keep } from "./keeping.js";
import { loadingText } from "./models.js";
import { QuestionView } from "./question.js";
import { inTab } from "./remembered.js";
import { follow } from "./scrolling.js";
import { imageDetail, settings, settingsAreRight, systemPrompt } from "./settings.js";

const OPEN = "dsdp.chat";
const AT_ONCE = 20;
const AGAIN_MS = 1000;
const TITLE = 80;
const WARM = 0.7; // temperature for regenerating if it was 0, which (like reusing the seed) would repeat the response
const [past, now, question] = ["past", "now", "question"].map(byId);

let chat = newChat();
let typesetting = new AbortController(); // cancels the open chat's Markdown requests

// ---------------------------------------------------------------- sending

// Sends a user message. Returns whether it was sent.
export function say(text, files = []) {
  if (running() || !(text.trim() || files.length) || !settingsAreRight()) return false;
  chat.title ||= (text.trim() || files[0].name).slice(0, TITLE);
  inTab.set(OPEN, chat.id);
  past.append(...now.children);
  now.append(questionOf(add(chat, { role: "user", content: text, ...(files.length && { files }) })));
  answer();
  return true;
}

async function send() {
  const files = await attached();
  if (!files || !say(question.value, files)) return;
  question.value = "";
  detachAll();
}

function answer(more = {}) {
  const message = add(chat, { role: "assistant", runs: [] });
  listen(message, (signal) => events("/dsdp/chat", { ...request(message), ...more }, signal));
}

async function listen(message, source) {
  const mine = chat;
  const view = new AnswerView(message.runs, message.thought);
  if (!message.answer && loadingText()) view.wait(loadingText());
  else if (!message.answer && imagesOf(path(chat, message.parent).at(-1) ?? {}).length) view.wait("Reading the image …");
  now.append(view.element);
  follow(true);
  if (message.runs.length) typeset([view]);
  if (await hear(mine, message, view, source, markContext)) end(view, message);
  follow();
}

const markContext = () => showContext(chat, [...past.children, ...now.children]);

function request(message) {
  const messages = sentFor(chat, message).map((each) => ({ role: each.role, content: contentOf(each, imageDetail()) }));
  const system = systemPrompt();
  const truncation = chat.truncate ? "auto" : undefined;
  return { messages: system ? [{ role: "system", content: system }, ...messages] : messages, truncation, ...settings() };
}

// ---------------------------------------------------------------- message actions

function end(view, message) {
  view.end(message.figures, ...actions(message));
  const out = message.context?.left_out;
  if (out) view.note(`Dropped the first ${out === 1 ? "message" : `${out} messages`} to fit the context.`, "calm");
  if (message.warning) view.note(String(message.warning), "calm");
  if (message.figures?.tooLong || message.figures?.badImage) view.offer(...waysOut(view, message));
}

// Returns the explanation and buttons for a rejected request.
function waysOut(view, message) {
  const dropped = refused(message) ? " This message is not sent with later ones." : "";
  const edit = refused(message) ? [button("Edit message", () => view.element.previousSibling.querySelector(".edit")?.click())] : [];
  if (message.figures.badImage) return [`The model cannot read an image in this message.${dropped}`, ...edit];
  if (message.figures.tooLong === "body") return [`The request exceeds the server's size limit. Send less, or start a new chat.${dropped}`, ...edit];
  if (message.figures.tooLong !== "chat") return [`The message is too long, even without the rest of the chat.${dropped}`, ...edit];
  const shorten = () => {
    chat.truncate = true;
    (refused(message) ? again : goOn)(message);
  };
  return [`The chat exceeds the model's context length.${dropped}`, button("Drop old messages", shorten, "at-end"), ...edit];
}

function actions(message) {
  const bar = [switcher(message), copyButton(() => textOf(message)), button("Regenerate", () => again(message), "quiet")];
  if (message.figures?.cut && (textOf(message) || message.thought)) bar.push(button("Continue", () => goOn(message), "quiet at-end"));
  return bar;
}

function questionOf(message) {
  const edited = (text, files) => {
    if (!settingsAreRight()) return;
    chat.last = message.parent;
    show();
    say(text, files);
  };
  return new QuestionView(message, edited, switcher(message)).element;
}

function again(message) {
  if (!settingsAreRight()) return;
  const repeated = Boolean(textOf(message) || message.thought);
  const followed = chat.messages.some(({ parent }) => parent === message.id);
  if (!repeated && !followed) chat.messages = chat.messages.filter((other) => other !== message);
  chat.last = message.parent;
  show();
  answer(repeated ? { temperature: settings().temperature || WARM, seed: undefined } : {});
}

function goOn(message) {
  if (!settingsAreRight()) return;
  const { tokens, accepted, seconds } = message.figures;
  const [text, thought] = [textOf(message), message.thought ?? ""];
  message.begun = { length: text.length, thought: thought.length, tokens, accepted, seconds };
  now.lastChild.remove();
  listen(message, (signal) => events("/dsdp/chat", { ...request(message), begun: text, thought }, signal));
}

// Returns the control that switches between a message's versions.
function switcher(message) {
  const others = beside(chat, message);
  if (others.length < 2) return "";
  const place = others.indexOf(message);
  const step = (by, sign, name) => {
    const go = () => {
      choose(chat, others[place + by]);
      keep(chat);
      show();
    };
    return element("button", { type: "button", class: "quiet", "aria-label": name, disabled: !others[place + by], onclick: go }, sign);
  };
  return element("span", {}, step(-1, "‹", "Previous version"), `${place + 1} of ${others.length}`, step(1, "›", "Next version"));
}

// ---------------------------------------------------------------- switching chats

export function begin(other = newChat()) {
  chat = other;
  inTab.set(OPEN, chat.id);
  show();
  question.focus();
}

export const openNow = () => chat.id;
export const lastOpen = () => inTab.get(OPEN);

function show() {
  leave();
  typesetting.abort();
  typesetting = new AbortController();
  const messages = path(chat);
  const last = messages.at(-1)?.answer ? messages.pop() : null;
  const views = [];
  const items = messages.map((message) => {
    if (message.role === "user") return questionOf(message);
    const view = new AnswerView(message.runs, message.thought);
    end(view, message);
    views.push(view);
    return view.element;
  });
  past.replaceChildren(...items.slice(0, -2));
  now.replaceChildren(...items.slice(-2));
  markContext();
  follow(true);
  typeset(views);
  // The response may have kept generating while this chat was not open.
  if (last) listen(last, (signal) => readOn(last, signal));
}

// Has the server parse the Markdown of stored responses, newest first.
async function typeset(views) {
  const { signal } = typesetting;
  for (let left = views.length; left > 0; ) {
    const some = views.slice(Math.max(0, left - AT_ONCE), left);
    try {
      const response = await ask("/dsdp/markdown", { texts: some.map((view) => view.words.text).reverse() }, signal);
      const { texts } = await response.json();
      some.forEach((view) => view.typeset(texts.pop()));
      left -= AT_ONCE;
      follow();
    } catch (fault) {
      if (fault.code !== "overloaded") return; // the server is unreachable: keep the plain text
      await pause(AGAIN_MS);
    }
  }
}

// ---------------------------------------------------------------- keys and buttons

byId("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  if (running()) stop();
  else send();
});
question.addEventListener("keydown", (event) => {
  // During IME composition (Japanese, Chinese, ...), Enter belongs to the input method.
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  send();
});
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape" && !document.querySelector("dialog:modal")) stop();
});
byId("new-chat").addEventListener("click", () => begin());
for (const sample of document.querySelectorAll(".sample")) sample.addEventListener("click", () => say(sample.textContent));
