// A guest's draft node, in a thread of its own: it fetches the draft model, times it, and drafts while that is wanted and pays.
//
// It is told { key, id, digest } once, and { wanted, targetMs } whenever they change. It tells what has changed of:
//   state   "loading", "resting" (not wanted), "slow", "away" (it dials), "ready" or "failed"
//   bytes   of the model that have come; stalled: the connection for them is lost; unkept: the browser does not keep them
//   stepMs  the time for a draft token; sessions: that it drafts for now; fault: why it has failed

import { openEngine } from "./draft-engine.js";
import { DraftNode } from "./draft-link.js";
import { findPiece, keepPiece } from "./draft-store.js";
import { chunks, isLost, pause, useKey } from "./events.js";

const AGAIN_MS = 2000;
const [FIRST_LOOK_MS, LAST_LOOK_MS] = [2000, 120_000]; // a device that is too slow is timed again, ever more rarely
let wish = { wanted: false, targetMs: null };
let engine = null;
let node = null; // once the model is there
let started = false;
let stepMs = Infinity;
let [look, lookMs] = [null, FIRST_LOOK_MS];

self.onmessage = ({ data }) => {
  if (data.digest) return begin(data).catch((fault) => postMessage({ state: "failed", fault: fault.message }));
  const back = data.wanted && !wish.wanted;
  wish = data;
  if (!node) return;
  if (wish.wanted && isSlow() && (back || started)) measure(); // nobody stays away for an old measurement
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
  const connect = () => new WebSocket(`${location.origin.replace("http", "ws")}/dsdp/link`, ["dsdp.guest.1", `key.${key}`]);
  node = new DraftNode({ model: engine, id, connect, tell: heard });
  measure();
}

// ---------------------------------------------------------------- the model

async function load(digest, number, tell) {
  const found = await findPiece(digest, number);
  try {
    if (found) return engine.put(number, found);
  } catch {
    // It was damaged on the disk, and is replaced.
  }
  const bytes = await fetched(digest, number, tell);
  engine.put(number, bytes);
  if (!(await keepPiece(digest, number, bytes))) postMessage({ unkept: true });
}

// Goes on trying while the server is away, or has just started and does not have the model yet.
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

// ---------------------------------------------------------------- whether it drafts (G-7)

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

// A device that has grown hot shows it in an answer's steps. It is timed once that answer is over.
function heard({ state, sessions, stepMs: lately }) {
  if (!started) return;
  postMessage({ state, sessions });
  if (state === "ready" && !sessions && isSlow(lately)) setTimeout(measure);
}
