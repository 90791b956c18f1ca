// The web worker for a guest's drafter: downloads the draft model, times it, and drafts while that is enabled and helps.
//
// It receives { key, id, digest } once, and { wanted, targetMs } whenever they change. It posts these fields on change:
//   state   "loading", "resting" (not wanted), "slow", "away" (connecting), "ready" or "failed"
//   bytes   bytes downloaded; stalled: the download lost its connection; unkept: the browser cannot store the model
//   stepMs  the time per draft token; sessions: the number of active sessions; fault: the error message

import { urlOf } from "./base-url.js";
import { openEngine } from "./draft-engine.js";
import { DraftNode } from "./draft-link.js";
import { findPiece, keepPiece } from "./draft-store.js";
import { chunks, isLost, pause, useKey } from "./events.js";

const AGAIN_MS = 2000;
const [FIRST_LOOK_MS, LAST_LOOK_MS] = [2000, 120_000]; // backoff for re-timing a device that is too slow
let wish = { wanted: false, targetMs: null };
let engine = null;
let node = null; // set once the model is loaded
let started = false;
let stepMs = Infinity;
let [look, lookMs] = [null, FIRST_LOOK_MS];

self.onmessage = ({ data }) => {
  if (data.digest) return begin(data).catch((fault) => postMessage({ state: "failed", fault: fault.message }));
  const back = data.wanted && !wish.wanted;
  wish = data;
  if (!node) return;
  if (wish.wanted && isSlow() && (back || started)) measure(); // do not stop drafting based on an old measurement
  else decide();
};

async function begin({ key, id, digest }) {
  useKey(key);
  const manifest = JSON.parse(new TextDecoder().decode(await fetched(digest, "manifest")));
  engine = await openEngine(manifest, (kind) => fetched(digest, kind));
  for (let number = 0; number * manifest.piece < manifest.bytes; number++) {
    const tell = (bytes) => postMessage({ bytes: number * manifest.piece + bytes, stalled: false });
    tell(0);
    await load(digest, number, tell);
  }
  const connect = () => new WebSocket(urlOf("/dsdp/link").replace("http", "ws"), ["dsdp.guest.1", `key.${key}`]);
  node = new DraftNode({ model: engine, id, connect, tell: heard });
  measure();
}

// ---------------------------------------------------------------- the model

async function load(digest, number, tell) {
  const found = await findPiece(digest, number);
  try {
    if (found) return engine.put(number, found);
  } catch {
    // The stored copy is damaged, so download it again.
  }
  const bytes = await fetched(digest, number, tell);
  engine.put(number, bytes);
  if (!(await keepPiece(digest, number, bytes))) postMessage({ unkept: true });
}

// Downloads one part, retrying while the server is unreachable or has just started and has no model yet.
async function fetched(digest, part, tell = () => {}) {
  for (;;) {
    const parts = [];
    let length = 0;
    try {
      for await (const bytes of chunks(`/dsdp/guest/draft/${digest}/${part}`)) {
        parts.push(bytes);
        tell((length += bytes.length));
      }
    } catch (fault) {
      if (!isLost(fault) && fault.status !== 404) throw fault;
      postMessage({ stalled: true });
      await pause(AGAIN_MS);
      continue;
    }
    const whole = new Uint8Array(length);
    let at = 0;
    for (const bytes of parts) {
      whole.set(bytes, at);
      at += bytes.length;
    }
    return whole;
  }
}

// ---------------------------------------------------------------- deciding whether to draft (G-7)

const isSlow = (ms = stepMs) => wish.targetMs !== null && ms >= wish.targetMs / 2;

function measure() {
  stepMs = engine.stepMs();
  postMessage({ stepMs });
  decide();
}

function decide() {
  const drafts = wish.wanted && !isSlow();
  const changed = drafts !== started;
  started = drafts;
  if (changed || !drafts) postMessage({ state: drafts ? "away" : wish.wanted ? "slow" : "resting" });
  if (drafts) node.start();
  else if (changed) node.stop();
  if (drafts || !wish.wanted) {
    clearTimeout(look);
    [look, lookMs] = [null, FIRST_LOOK_MS];
  } else look ??= setTimeout(lookAgain, lookMs);
}

function lookAgain() {
  [look, lookMs] = [null, Math.min(2 * lookMs, LAST_LOOK_MS)];
  measure();
}

// Thermal throttling shows up as slow steps during a response. Re-time the device once that response has ended.
function heard({ state, sessions, stepMs: lately }) {
  if (!started) return;
  postMessage({ state, sessions });
  if (state === "ready" && !sessions && isSlow(lately)) setTimeout(measure);
}
