// The browser's drafter role: accepts sessions and schedules them on the model. It outlives individual links, as do
// its KV cache and score calibration.

import { Acceptance } from "./draft-acceptance.js";
import { toHex } from "./draft-bytes.js";
import { KVCache } from "./draft-cache.js";
import { DetachReason, Method } from "./draft-messages.js";
import { Code, Refusal } from "./draft-refusal.js";
import { Session } from "./draft-session.js";

const STEP_GAIN = 0.1;

export class Drafter {
  fault = null; // human-readable reason why the latest session failed
  #now;
  #cache;
  #acceptance = new Acceptance();
  #sessions = new Map(); // by channel, the oldest first
  #counts = { steps: 0, read: 0, stepMs: 0 };

  constructor(model, now) {
    this.model = model;
    this.#now = now;
    this.#cache = new KVCache(model);
  }

  get sessionCount() {
    return this.#sessions.size;
  }

  get figures() {
    return { sessions: this.sessionCount, ...this.#counts };
  }

  has(channel) {
    return this.#sessions.has(channel);
  }

  // Accepts a session and replies, or throws a Refusal. send(name, fields) sends a message on its channel.
  attach(channel, attach, features, send) {
    const { name, positions } = this.model;
    this.#judge(attach);
    this.fault = null;
    this.#sessions.set(channel, new Session({ attach, features, positions, acceptance: this.#acceptance, send }));
    send("ATTACHED", { model: name });
    this.#makeRoom();
  }

  // Throws a Refusal for an inconsistent ADVANCE.
  advance(channel, message) {
    const session = this.#sessions.get(channel);
    session.advance(message, this.#now());
    if (session.tokens.length < this.model.positions) session.propose(this.#now());
    else this.#detach(channel, DetachReason.LEAVING, `the sequence exceeds the draft model's ${this.model.positions} positions`);
    this.#makeRoom();
  }

  drop(channel, fault = this.fault) {
    this.#sessions.delete(channel);
    this.fault = fault;
  }

  dropAll() {
    this.#sessions.clear();
  }

  // The time at which `tick` next has something to send.
  get deadline() {
    return Math.min(...Array.from(this.#sessions.values(), (session) => session.due));
  }

  tick() {
    for (const session of this.#sessions.values()) if (session.due <= this.#now()) session.propose(this.#now());
  }

  get busy() {
    return [...this.#sessions.values()].some((session) => session.next);
  }

  // Runs one forward pass for the newest session that needs one, since that is the one the user is waiting for.
  work() {
    const [channel, session] = [...this.#sessions].findLast(([, each]) => each.next) ?? [];
    if (!session) return;
    try {
      this.#step(session);
    } catch (fault) {
      const refusal = new Refusal(Code.COMPUTE_FAILED, "D-8", `the draft model failed: ${fault.message}`);
      session.send("ERROR", refusal.fields);
      this.drop(channel, refusal.message);
    }
  }

  #step(session) {
    const began = this.#now();
    session.beforeStep(began);
    const node = session.next;
    const text = session.textTo(node);
    const counts = this.#counts;
    const { rows, done } = this.#cache.compute(text);
    counts.read += done ? rows - 1 : rows;
    if (!done) return;
    session.expand(node, text, this.model);
    const took = this.#now() - began;
    counts.steps += 1;
    if (rows === 1) counts.stepMs += counts.stepMs ? STEP_GAIN * (took - counts.stepMs) : took;
    session.afterStep(took, began + took);
  }

  #judge({ contract, committed }) {
    const { vocabulary, positions } = this.model;
    const asked = `${contract.vocabulary_size} entries, digest ${toHex(contract.vocabulary_digest)}`;
    const own = `${vocabulary.size} entries, digest ${vocabulary.digest}`;
    if (asked !== own) {
      throw new Refusal(Code.VOCABULARY_MISMATCH, "S-3", `the session's vocabulary has ${asked}; this drafter's has ${own}`);
    }
    const { method } = contract.sampling;
    if (!Object.values(Method).includes(method)) {
      throw new Refusal(Code.METHOD_UNSUPPORTED, "S-4", `verification method ${method} is not supported; coupled and own are`);
    }
    const length = contract.prompt.length + committed.length;
    if (length >= positions) {
      throw new Refusal(Code.CONTEXT_TOO_LONG, "D-2", `the sequence has ${length} tokens, and the draft model holds ${positions}`);
    }
  }

  // Sequences that do not fit in the cache together would keep evicting each other, so the older ones are detached.
  #makeRoom() {
    let needed = 0;
    for (const [channel, session] of [...this.#sessions].reverse()) {
      needed += session.tokens.length;
      if (needed > this.model.positions) this.#detach(channel, DetachReason.OVERLOADED);
    }
  }

  #detach(channel, reason, fault) {
    this.#sessions.get(channel).send("DETACH", { reason });
    this.drop(channel, fault);
  }
}
