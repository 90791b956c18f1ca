// The drafter role on TM-1 (SPEC.md section 12): drafts one chain after the verified prefix while credit remains.

import { siblings } from './coupled.mjs';
import { choice } from './options.mjs';
import { DraftPlane } from './planes.mjs';
import { digestAfter, short } from './prefix.mjs';
import { refuse } from './refusal.mjs';
import { METHODS } from './registry.mjs';
import { contextOf, offer, row, step } from './tm1.mjs';
import { checkContract } from './verifier.mjs';

const MAX_SESSIONS = 256; // D-2
const SUPPORTED_METHODS = choice('drafter methods', [METHODS.COUPLED, METHODS.OWN], [METHODS.COUPLED]);
const FIXED_WINDOW = choice('drafter D-17 window', null, 1, 255);
const ALWAYS_GREEDY = choice('drafter D-11 greedy', false, true);
const DRAFTS_AHEAD = choice('drafter D-16 drafts ahead', true, false);
const DRAFTS_PAST_END = choice('drafter D-16 drafts past the end', false, true);
const SENDS_PARENTS = choice('drafter D-15 parents', false, true);
const SCORE = choice('drafter D-5 score', null, 0, 255);
const CHECKS_WIDTH = choice('drafter C-10 checks width', false, true); // Section 20.5 lists `width` under TREES.

class Session extends DraftPlane {
  constructor(drafter, fields, link) {
    super(fields, link.connection);
    this.drafter = drafter;
    this.link = link;
    this.window = fields.window;
    this.ahead = []; // the chain drafted after the verified prefix
    this.fields = fields;
  }

  in(name, fields) {
    if (name === 'ATTACH') this.drafter.check(this, fields);
    const before = this.channel.verified.position;
    super.in(name, fields);
    if (name === 'ATTACH') this.link.later(() => this.drafter.admit(this));
    if (name === 'ADVANCE') {
      this.window = fields.window ?? this.window;
      this.#moved(this.channel.verified.tokensFrom(before));
      this.link.later(() => this.drafter.wake(this));
    }
  }

  // D-16: keep drafts that continue the new prefix.
  #moved(path) {
    this.context = contextOf(path, this.context);
    const stays = path.every((token, i) => this.ahead[i] === token);
    this.ahead = stays ? this.ahead.slice(path.length) : [];
  }

  lost() {
    this.drafter.sessions.delete(this);
  }
}

export class Drafter {
  constructor({ model, maxContext }) {
    Object.assign(this, { model, maxContext });
    this.sessions = new Set();
  }

  modelOffer() {
    const { vocabulary_size: size, vocabulary_digest: digest } = offer(this.model);
    return { role: 3, name: this.model.name, vocabulary_size: size, vocabulary_digest: digest, max_context: this.maxContext };
  }

  makePlane(channel, link) {
    return new Session(this, channel.fields, link);
  }

  check(session, { contract, width }) {
    if (CHECKS_WIDTH && width > 1 && !session.connection.has('TREES')) {
      throw refuse('MESSAGE_INVALID', 'C-10', `width ${width} without the feature TREES`);
    }
    checkContract(contract, this.model, SUPPORTED_METHODS);
    const { position } = session.channel.verified;
    if (position >= this.maxContext) throw refuse('CONTEXT_TOO_LONG', 'D-2', `${position} of ${this.maxContext}`);
    if (this.sessions.size >= MAX_SESSIONS) throw refuse('OVERLOADED', 'D-2', `${this.sessions.size} sessions`);
  }

  admit(session) {
    this.sessions.add(session);
    session.slot = [...session.link.connection.channels.values()].find((channel) => channel.plane === session);
    session.context = contextOf(session.channel.verified.tokens);
    session.link.send('ATTACHED', session.slot, { model: this.model.name });
    this.wake(session);
  }

  wake(session) {
    if (session.waking) return;
    session.waking = true;
    setImmediate(() => {
      session.waking = false;
      if (this.sessions.has(session)) this.#draft(session);
    });
  }

  // D-6, D-16, D-17. Sends one PROPOSE at a time, so that an ADVANCE can be handled in between.
  #draft(session) {
    const { channel, contract } = session;
    if (!DRAFTS_AHEAD && session.ahead.length) return;
    const room = session.credit - channel.outstanding;
    const base = channel.verified.position + session.ahead.length;
    const end = Math.min(DRAFTS_PAST_END ? Infinity : contract.prompt.length + contract.max_tokens, this.maxContext);
    const tokens = [];
    // If the target uses its own, unknown sampling method, guess the most likely token (S-22).
    const greedy = ALWAYS_GREEDY || contract.sampling.method === METHODS.OWN;
    const sampling = greedy ? { ...contract.sampling, temperature: 0 } : contract.sampling;
    let context = contextOf(session.ahead, session.context);
    let last = session.ahead.length ? session.ahead.at(-1) : channel.verified.tokens.slice(contract.prompt.length).at(-1);
    while (tokens.length < Math.min(room, FIXED_WINDOW ?? session.window) && base + tokens.length < end) {
      if (!DRAFTS_PAST_END && contract.stop_tokens.includes(last)) break;
      [last] = siblings(row(this.model, context), sampling, base + tokens.length, 1); // D-11
      tokens.push(last);
      context = step(context, last);
    }
    if (!tokens.length) return;
    const digest = digestAfter(channel.verified.digest, session.ahead);
    const fields = { position: base, base: short(digest), tokens };
    if (SENDS_PARENTS && session.connection.has('TREES') && session.fields.width > 1) fields.parents = Buffer.from([...tokens.keys()]);
    if (SCORE !== null && session.connection.has('SCORES')) fields.scores = Buffer.alloc(tokens.length, SCORE);
    session.link.send('PROPOSE', session.slot, fields);
    session.ahead.push(...tokens);
    this.wake(session);
  }
}
