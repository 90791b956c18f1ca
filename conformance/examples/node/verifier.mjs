// The verifier role on TM-1 (SPEC.md section 14).

import { choose } from './coupled.mjs';
import { choice } from './options.mjs';
import { VerifyPlane } from './planes.mjs';
import { extend, short } from './prefix.mjs';
import { refuse } from './refusal.mjs';
import { finishOf } from './stream.mjs';
import { contextOf, offer, row, step } from './tm1.mjs';
import { Tree } from './tree.mjs';
import { checkContract } from './verifying.mjs';

const MAX_SESSIONS = 64; // V-9
const ROUND_SESSIONS = choice('verifier V-7 batch size', 32, 1); // in one "forward pass"
const REPORTS_TIMING = choice('verifier V-13 timing', true, false);

/** V-10, S-SAMP-12: the target's walk down a tree. base: {position, digest, context}. */
export function walk(model, contract, base, maxContext, verify) {
  const tree = new Tree(verify.tokens, verify.parents);
  let { position, digest, context } = base;
  let [node, margin] = [0, 2 ** 32 - 1];
  const tokens = [];
  for (;;) {
    const chosen = choose(row(model, context), contract.sampling, position);
    const { token } = chosen;
    margin = Math.min(margin, chosen.margin);
    tokens.push(token);
    position += 1;
    digest = extend(digest, token);
    context = step(context, token);
    const child = tree.child(node, token);
    const finish = finishOf(contract, maxContext, position, token);
    if (child) node = child;
    if (!child || finish !== undefined) {
      const verdict = { round: verify.round, accepted: node, digest: short(digest), margin, finish };
      if (!child) verdict.token = token;
      return { verdict, tokens, position, digest, context };
    }
  }
}

class Session extends VerifyPlane {
  constructor(verifier, fields, link) {
    super(fields, link.connection);
    this.verifier = verifier;
    this.link = link;
  }

  in(name, fields) {
    if (name === 'ASSIGN') this.verifier.check(fields, this.prefix);
    super.in(name, fields);
    if (name === 'ASSIGN') this.link.later(() => this.verifier.admit(this));
    if (name === 'VERIFY') this.verifier.enqueue(this);
  }

  lost() {
    this.verifier.forget(this); // V-12
  }
}

export class Verifier {
  constructor({ target, maxNodes, maxContext }) {
    Object.assign(this, { target, maxNodes, maxContext });
    this.offer = offer(target);
    this.sessions = new Set();
    this.queue = [];
  }

  modelOffer() {
    return { role: 4, name: this.target.name, max_context: this.maxContext, ...this.offer };
  }

  makePlane(channel, link) {
    return new Session(this, channel.fields, link);
  }

  check({ contract, model }, prefix) {
    const { target } = this;
    checkContract(contract, this.offer);
    if (contract.parameters) throw refuse('MESSAGE_INVALID', 'S-PAR-1', 'parameters without the feature PARAMETERS');
    for (const name of [contract.model, model]) {
      if (name && name !== target.name) throw refuse('MODEL_UNAVAILABLE', 'S-5', `${name}; here is ${target.name}`);
    }
    if (contract.profile && !contract.profile.equals(this.offer.profile)) throw refuse('PROFILE_MISMATCH', 'S-6', 'another profile');
    if (prefix.position >= this.maxContext) throw refuse('CONTEXT_TOO_LONG', 'S-7', `${prefix.position} of ${this.maxContext}`);
    const first = contract.prompt.length;
    const ended = prefix.tokensFrom(first).some((token, i) => finishOf(contract, Infinity, first + i + 1, token) !== undefined);
    if (ended) throw refuse('CONTRACT_INVALID', 'V-9', 'the prefix has ended already');
    if (this.sessions.size >= MAX_SESSIONS) throw refuse('OVERLOADED', 'V-9', `${this.sessions.size} sessions`);
  }

  admit(session) {
    this.sessions.add(session);
    session.channel = [...session.link.connection.channels.values()].find((channel) => channel.plane === session);
    session.context = contextOf(session.prefix.tokens);
    const { profile, profile_text: text } = this.offer;
    const { maxNodes, maxContext } = this;
    const fields = { model: this.target.name, profile, profile_text: text, max_nodes: maxNodes, max_context: maxContext };
    session.link.send('ASSIGNED', session.channel, fields);
  }

  forget(session) {
    this.sessions.delete(session);
    this.queue = this.queue.filter((waiting) => waiting !== session);
  }

  enqueue(session) {
    session.since = performance.now();
    this.queue.push(session);
    if (this.queue.length === 1) setImmediate(() => this.#pass());
  }

  // V-7: in the order of their arrival.
  #pass() {
    const batch = this.queue.splice(0, ROUND_SESSIONS);
    const rows = batch.reduce((sum, session) => sum + session.verify.tokens.length + 1, 0);
    const start = performance.now();
    const answers = batch.map((session) => {
      const { position, digest } = session.prefix;
      const base = { position, digest, context: session.context };
      return walk(this.target, session.contract, base, this.maxContext, session.verify);
    });
    const compute = Math.round((performance.now() - start) * 1000);
    batch.forEach((session, i) => {
      session.context = answers[i].context;
      const queue = Math.round((start - session.since) * 1000);
      const timing = REPORTS_TIMING ? { compute_us: compute, rows, queue_us: queue } : {};
      session.link.send('VERDICT', session.channel, { ...answers[i].verdict, ...timing });
    });
    if (this.queue.length) setImmediate(() => this.#pass());
  }
}
