// Controls drafting on a guest's device: asks for consent, runs the draft worker and shows its status.

import { urlOf } from "./base-url.js";
import { kinds } from "./draft-engine.js";
import { forgetOthers } from "./draft-store.js";
import { byId, say, size } from "./element.js";
import { inBrowser } from "./remembered.js";

const CHOICE = "dsdp.drafting"; // "off", or the digest of the model that the user agreed to; another model asks again
const [FIRST_TRY_MS, LAST_TRY_MS] = [3000, 300_000];
const able = kinds().length > 0;
const toggle = byId("drafting");

let guest = null; // the server's guest status, plus the guest's key
let choice = inBrowser.get(CHOICE);
let work = null; // { digest, worker, told: the merged status messages of the worker }
let [retry, retryMs] = [null, FIRST_TRY_MS];
// A guest has one link, and a newer one closes the older (G-5). So a tab that loses its link asks the server whether
// another tab has it, and if so does not take it back until the user interacts with this tab.
let turn = "mine"; // or "asking", or "other"
let askServer = () => {};
export const onLinkLost = (listener) => (askServer = listener);

// now: the guest status from the latest cluster event, plus its key; null if this browser is no longer a guest.
export function followGuest(now) {
  if (now?.draft && now.draft.digest !== guest?.draft?.digest) forgetOthers(now.draft.digest);
  guest = now;
  if (turn !== "mine") turn = guest?.linked ? "other" : "mine";
  steer();
}

function steer() {
  // A node that has just started offers no model yet. Keep the loaded one meanwhile.
  const digest = guest && (guest.draft?.digest ?? work?.digest);
  const allowed = able && digest && digest === choice;
  if (work && !(allowed && work.digest === digest)) end();
  if (allowed && !work) begin(digest);
  work?.worker.postMessage({ wanted: guest.draft !== null && !document.hidden && turn === "mine", targetMs: guest.target_ms });
  if (guest) show();
}

function begin(digest) {
  const worker = new Worker(urlOf("/page/draft-worker.js"), { type: "module" });
  work = { digest, worker, told: { state: "loading", bytes: 0 } };
  worker.onmessage = ({ data }) => heard(data);
  worker.onerror = ({ message }) => heard({ state: "failed", fault: message ?? "The draft worker failed to load." });
  worker.postMessage({ key: guest.key, id: guest.id, digest });
}

function end() {
  clearTimeout(retry);
  work.worker.terminate();
  work = null;
}

function heard(news) {
  const lost = work.told.state === "ready" && news.state === "away";
  Object.assign(work.told, news);
  if (news.state === "ready") retryMs = FIRST_TRY_MS;
  if (news.state === "failed") {
    work.worker.terminate();
    retry = setTimeout(tryAgain, retryMs);
    retryMs = Math.min(2 * retryMs, LAST_TRY_MS);
  }
  if (lost) {
    turn = "asking";
    steer();
    askServer();
  }
  show();
}

function tryAgain() {
  end();
  steer();
}

// ---------------------------------------------------------------- status and controls

const CHATS = "This device is not drafting";
const ms = (time) => `${time.toFixed(time < 10 ? 1 : 0)} ms`;

// Returns [status line, details]. The status line is always visible.
function words() {
  if (!able) return [CHATS, "WebAssembly SIMD is not available in this browser. Safari supports it from 16.4, but may require HTTPS."];
  if (guest.why) return [CHATS, guest.why];
  if (!guest.draft) return [CHATS, "The server is preparing a draft model."];
  if (!work) return [choice === "off" ? CHATS : "Draft on this device?", ""];
  const { state, bytes, stalled, stepMs, sessions, fault } = work.told;
  if (state === "failed") return [CHATS, `${fault.replace(/\.?$/, ".")} Retrying automatically.`];
  if (state === "loading") {
    const percent = Math.floor((100 * bytes) / guest.draft.bytes);
    return [`Loading the draft model: ${percent}%`, stalled ? "The download will resume when the connection is back." : "You can already chat."];
  }
  if (state === "slow" && guest.target_ms !== null)
    return [CHATS, `It takes ${ms(stepMs)} per token, and the server ${ms(guest.target_ms)}. Drafting only helps below half the server's time.`];
  if (state === "ready") return [sessions ? "This device is drafting …" : "This device is ready to draft", "Each word is credited to the drafter that proposed it first, which may be the server."];
  return turn === "other" ? ["Another tab drafts for you", ""] : ["This device is connecting …", ""];
}

function show() {
  const [line, more] = words();
  const { draft } = guest;
  const told = work?.told ?? {};
  say("device-line", line);
  say("device-more", more);
  say("device-unkept", told.unkept && "This browser cannot store the draft model, so it will be downloaded again on the next visit.");
  byId("device").dataset.state = told.state ?? "none";
  byId("loaded").hidden = told.state !== "loading" || !draft;
  byId("loaded").value = draft && told.bytes ? told.bytes / draft.bytes : 0;
  byId("consent").hidden = !able || !draft || choice === "off" || choice === draft.digest;
  byId("drafting-row").hidden = !able || !draft;
  toggle.checked = work !== null;
  if (!draft) return;
  say("consent-size", size(draft.bytes));
  say("drafting-model", `${draft.name}, ${size(draft.bytes)}${told.stepMs ? `, ${ms(told.stepMs)} per token` : ""}`);
}

function choose(on) {
  choice = on ? guest.draft.digest : "off";
  inBrowser.set(CHOICE, choice);
  steer();
}
byId("agree").addEventListener("click", () => choose(true));
byId("decline").addEventListener("click", () => choose(false));
toggle.addEventListener("change", () => choose(toggle.checked));

function turnHere() {
  turn = "mine";
  steer();
}
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && work?.told.state === "failed") end();
  turnHere();
});
for (const kind of ["pointerdown", "keydown"]) document.addEventListener(kind, () => turn === "other" && turnHere());
