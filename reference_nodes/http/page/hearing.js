// Streams one response at a time from the server, and reconnects if needed. Generation continues there until stopped.

import { nameOf } from "./cluster.js";
import { showFull } from "./context.js";
import { byId } from "./element.js";
import { ask, events, isLost, pause } from "./events.js";
import { keep, keepRunning } from "./keeping.js";
import { follow } from "./scrolling.js";

const SAVE_MS = 3000;
const AGAIN_MS = 1000;
const send = byId("send");
let reading = null; // { message, controller, stopped, left }

export const running = () => reading !== null;

export function stop() {
  if (!reading) return;
  const { message, controller } = reading;
  reading.stopped = true;
  controller.abort();
  if (message.answer) ask(`/dsdp/chat/${message.answer}`, undefined, undefined, "DELETE").catch(() => {});
}

// Stops reading when the user switches chats. The response keeps generating and can be resumed later.
export function leave() {
  if (reading?.message.answer) reading.controller.abort();
  else if (reading) reading.left = true; // abort once its id has arrived
  rest();
}

function rest() {
  reading = null;
  send.textContent = "Send";
}

// Replays the events of a running response from the start.
export const readOn = (message, signal) => events(`/dsdp/chat/${message.answer}`, undefined, signal);

// Yields the events of source(signal). After a lost connection, yields { lost: true } and then replays all events.
async function* throughout(message, source, signal) {
  for (let coming = source(signal), done = false; ; coming = readOn(message, signal)) {
    try {
      for await (const event of coming) {
        done ||= Boolean(event.done);
        yield event;
      }
    } catch (fault) {
      if (!message.answer || !isLost(fault)) throw fault;
    }
    if (done || !message.answer) return;
    yield { lost: true };
    await pause(AGAIN_MS, signal);
  }
}

// A long chat may have a warning for each of its images.
const summarize = (warnings) => `Note: ${warnings.slice(-2).join("; ")}${warnings.length > 2 ? ` (and ${warnings.length - 2} more)` : ""}.`;

// Streams a response into a message and its view. source(signal): its events. fitted(): called once its context is known.
// Returns whether the response has ended, as opposed to the user having left it.
export async function hear(chat, message, view, source, fitted) {
  const mine = (reading = { message, controller: new AbortController(), stopped: false });
  const { length = 0, thought = 0, tokens = 0, accepted = 0, seconds = 0 } = message.begun ?? {};
  send.textContent = "Stop";
  byId("said").textContent = "Generating a response.";
  let figures = { tokens, accepted, cut: "Stopped" };
  let [prompt, written] = [null, null]; // token counts, once known
  let saved = performance.now();
  try {
    for await (const event of throughout(message, source, mine.controller.signal)) {
      if (event.lost) {
        written = null;
        view.lost();
      }
      if (event.answer && event.answer !== message.answer) {
        message.answer = event.answer;
        keep(chat);
        if (mine.left) mine.controller.abort();
      }
      if (event.pieces || event.thought) {
        // The stream replays from the start. Discard the shown text only now, in case the server has lost the response.
        if (written === null) {
          view.words.cut(length);
          message.thought &&= message.thought.slice(0, thought);
        }
        if (event.thought) view.think((message.thought = (message.thought ?? "") + event.thought));
        written = event.tokens;
        Object.assign(figures, { tokens: tokens + event.tokens, accepted: accepted + event.accepted });
        view.say({ ...event, ...figures });
      }
      if (event.model) figures.model = event.model;
      if (event.warnings) message.warning = summarize(event.warnings);
      if (event.context) [message.context, prompt] = [event.context, event.context.used];
      if (prompt !== null && reading === mine) {
        message.context.used = prompt + (written ?? 0);
        if (event.context) fitted();
        else showFull(message.context);
      }
      if (event.waiting) view.wait(event.waiting);
      if (event.interrupted) view.note("A machine was lost. Failing over to another one …");
      if (event.resumed) view.note("Resumed.");
      if (event.done) {
        const { finish, timings } = event.done;
        const why = message.context && message.context.used >= message.context.size ? "Context limit reached" : "Max tokens reached";
        figures = { ...figures, rate: timings.predicted_per_second, cached: timings.cache_n, cut: finish === "length" ? why : null };
        // The time of a stopped part is not known.
        if (seconds || !tokens) figures.seconds = seconds + (timings.prompt_ms + timings.predicted_ms) / 1000;
      }
      follow();
      if (performance.now() > saved + SAVE_MS) {
        saved = performance.now();
        message.runs = view.words.runs;
        keepRunning(chat, message);
      }
    }
  } catch (fault) {
    if (fault.name !== "AbortError") Object.assign(figures, { cut: fault.message, fault: true });
    if (fault.code === "context_length_exceeded") figures.tooLong = fault.param === "truncation" ? "chat" : "message";
    if (fault.code === "too_large") figures.tooLong = "body";
    if (fault.code === "images_unsupported" || fault.code === "invalid_image") figures.badImage = true;
  }
  message.runs = view.words.runs;
  const left = mine.controller.signal.aborted && !mine.stopped;
  if (!left) {
    message.figures = { ...figures, by: [...view.words.nodes].map(nameOf) };
    delete message.answer;
    delete message.begun;
    byId("said").textContent = view.words.text || "No response.";
  }
  if (reading === mine) rest();
  keep(chat);
  return !left;
}
