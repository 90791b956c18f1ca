// The Events list, and the errors that stay above the message field until they are dismissed. Both outlast a reload.

import { button, byId, element, withCode } from "./element.js";
import { inTab } from "./remembered.js";

const KEY = "dsdp.events";
const MAX_EVENTS = 20;
// events: { at, text, isAlarm }, newest first. errors: { text }. errorIds: those that have been shown.
const log = { events: [], errors: [], errorIds: [], ...JSON.parse(inTab.get(KEY)) };
const save = () => inTab.set(KEY, JSON.stringify(log));

export function timeElement(at) {
  const date = new Date(at);
  const isToday = date.toDateString() === new Date().toDateString();
  return element("time", { datetime: date.toISOString() }, date.toLocaleString([], { dateStyle: isToday ? undefined : "short", timeStyle: "short" }));
}

function showEvent({ at, text, isAlarm }) {
  const list = byId("events");
  if (!list.querySelector("time")) list.replaceChildren();
  list.prepend(element("li", { class: isAlarm ? "alarm" : null }, timeElement(at), ...withCode(text)));
  list.children[MAX_EVENTS]?.remove();
}

export function logEvent(text, isAlarm = false) {
  log.events = [{ at: Date.now(), text, isAlarm }, ...log.events].slice(0, MAX_EVENTS);
  showEvent(log.events[0]);
  save();
}

function showErrorItem(error) {
  const dismiss = () => {
    log.errors = log.errors.filter((other) => other !== error);
    item.remove();
    save();
  };
  const item = element("li", {}, element("p", {}, ...withCode(error.text)), button("Dismiss", dismiss, "quiet"));
  byId("errors").append(item);
}

// id: identifies an error that the server keeps reporting, so that it is shown once.
export function showError(text, id) {
  if (id && log.errorIds.includes(id)) return;
  if (id) log.errorIds = [id, ...log.errorIds].slice(0, MAX_EVENTS);
  if (!log.errors.some((other) => other.text === text)) showErrorItem(log.errors[log.errors.push({ text }) - 1]);
  logEvent(text, true);
}

[...log.events].reverse().forEach(showEvent);
log.errors.forEach(showErrorItem);
