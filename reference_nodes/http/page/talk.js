// The conversation in sight: asking, stopping, trying again, going on.

import { AnswerView } from "./answer.js";
import { add, beside, choose, newChat, path, textOf } from "./branches.js";
import { copyButton } from "./copying.js";
import { button, byId, element } from "./element.js";
import { ask, events } from "./events.js";
import { hear, leave, running, stop } from "./hearing.js";
import { keep } from "./keeping.js";
import { QuestionView } from "./question.js";
import { follow } from "./scrolling.js";
import { settings, systemPrompt } from "./settings.js";

const OPEN = "dsdp.chat";
const AT_ONCE = 20;
const AGAIN_MS = 1000;
const TITLE = 80;
const WARM = 0.7; // temperature of another answer to the same question: at 0 it would be the same one
const [past, now, question] = ["past", "now", "question"].map(byId);

let chat = newChat();
let typesetting = new AbortController(); // of the chat in sight

// ---------------------------------------------------------------- asking

export function say(text) {
  if (running() || !text.trim()) return;
  chat.title ||= text.trim().slice(0, TITLE);
  sessionStorage.setItem(OPEN, chat.id);
  past.append(...now.children);
  now.append(questionOf(add(chat, { role: "user", content: text })));
  question.value = "";
  answer();
}

function answer(more = {}) {
  const message = add(chat, { role: "assistant", runs: [] });
  listen(message, (signal) => events("/dsdp/chat", { ...request(message), ...more }, signal));
}

async function listen(message, source) {
  const mine = chat;
  const view = new AnswerView(message.runs);
  now.append(view.element);
  follow(true);
  if (message.begun) typeset([view]);
  if (await hear(mine, message, view, source)) view.end(message.figures, ...actions(message));
  follow();
}

function request(message) {
  const said = path(chat, message.parent).map((each) => ({ role: each.role, content: textOf(each) }));
  const system = systemPrompt();
  const messages = said.filter(({ content }) => content);
  return { messages: system ? [{ role: "system", content: system }, ...messages] : messages, ...settings() };
}

// ---------------------------------------------------------------- what can be done with a message

function actions(message) {
  const bar = [switcher(message), copyButton(() => textOf(message)), button("Try again", () => again(message), "quiet")];
  if (message.figures?.cut && textOf(message)) bar.push(button("Go on", () => goOn(message), "quiet go-on"));
  return bar;
}

function questionOf(message) {
  const edited = (text) => {
    chat.last = message.parent;
    show();
    say(text);
  };
  return new QuestionView(message.content, edited, switcher(message)).element;
}

function again(message) {
  const repeated = Boolean(textOf(message));
  if (!repeated) chat.messages = chat.messages.filter((other) => other !== message);
  chat.last = message.parent;
  show();
  answer(repeated && !settings().temperature ? { temperature: WARM } : {});
}

function goOn(message) {
  const { tokens, accepted } = message.figures;
  const text = textOf(message);
  message.begun = { length: text.length, tokens, accepted };
  now.lastChild.remove();
  listen(message, (signal) => events("/dsdp/chat", { ...request(message), begun: text }, signal));
}

// Leads to what was said in a message's place.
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
  return element("span", {}, step(-1, "‹", "The version before"), `${place + 1} of ${others.length}`, step(1, "›", "The next version"));
}

// ---------------------------------------------------------------- which conversation

export function begin(other = newChat()) {
  chat = other;
  sessionStorage.setItem(OPEN, chat.id);
  show();
  question.focus();
}

export const openNow = () => chat.id;
export const lastOpen = () => sessionStorage.getItem(OPEN);

function show() {
  leave();
  typesetting.abort();
  typesetting = new AbortController();
  const messages = path(chat);
  const last = messages.at(-1)?.answer ? messages.pop() : null;
  const views = [];
  const items = messages.map((message) => {
    if (message.role === "user") return questionOf(message);
    const view = new AnswerView(message.runs);
    view.end(message.figures, ...actions(message));
    views.push(view);
    return view.element;
  });
  past.replaceChildren(...items.slice(0, -2));
  now.replaceChildren(...items.slice(-2));
  follow(true);
  typeset(views);
  // The cluster may have gone on since somebody looked.
  if (last) listen(last, (signal) => events(`/dsdp/chat/${last.answer}`, undefined, signal));
}

// Has the server read the Markdown of what is kept, the newest first.
async function typeset(views) {
  const { signal } = typesetting;
  for (let end = views.length; end > 0; ) {
    const some = views.slice(Math.max(0, end - AT_ONCE), end);
    try {
      const response = await ask("/dsdp/markdown", { texts: some.map((view) => view.words.text).reverse() }, signal);
      const { texts } = await response.json();
      some.forEach((view) => view.typeset(texts.pop()));
      end -= AT_ONCE;
      follow();
    } catch (fault) {
      if (fault.code !== "overloaded") return; // the server is away: it stays plain text
      await new Promise((done) => setTimeout(done, AGAIN_MS));
    }
  }
}

// ---------------------------------------------------------------- keys and buttons

byId("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  if (running()) stop();
  else say(question.value);
});
question.addEventListener("keydown", (event) => {
  // While a word is being composed (Japanese, Chinese, ...), Enter belongs to it.
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  say(question.value);
});
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape" && !document.querySelector("dialog:modal")) stop();
});
byId("new-chat").addEventListener("click", () => begin());
for (const sample of document.querySelectorAll(".sample")) sample.addEventListener("click", () => say(sample.textContent));
