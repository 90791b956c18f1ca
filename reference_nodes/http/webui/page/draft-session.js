// One session's draft channel (SPEC.md, section 12). The draft tree grows best first, one node per forward pass, and is
// sent as in dsdproto/roles/drafter.py; a test keeps the two in sync.

import { probabilityOf } from "./draft-acceptance.js";
import { decodeMap, encode } from "./draft-cbor.js";
import { extend, sha256 } from "./draft-digest.js";
import { FlushPolicy } from "./draft-flush.js";
import { Contract, Feature, MAX_NODES, Method, Parameters, SHORT_DIGEST_BYTES } from "./draft-messages.js";
import { Code, Refusal } from "./draft-refusal.js";
import { FIELD, adjusted, choices } from "./draft-sampling.js";
import { DraftTree } from "./draft-tree.js";

const WIDTH = 3; // maximum children of a node
const FLOOR = 64; // nodes whose path is less likely than 2^(-FLOOR/16) are neither expanded nor sent
const SIBLING_FLOOR = 48; // second and later choices that are less likely than this are dropped
const CANDIDATES = 64; // top tokens that get noise and penalties; the choice is rarely outside them

// Applies bias, penalties and min-p. Grammars and unparsable parameters are ignored, which only wastes drafts (S-PAR-1).
function parametersOf(contract) {
  try {
    return contract.parameters && Parameters.read(decodeMap(contract.parameters), "parameters");
  } catch (fault) {
    if (fault instanceof Refusal) return undefined;
    throw fault;
  }
}

export class Session {
  due = Infinity; // when to call `propose` next, unless something happens earlier
  #contract;
  #parameters;
  #sampling;
  #credit;
  #window;
  #width;
  #scores;
  #met;
  #acceptance;
  #flush = new FlushPolicy();

  // attach: the fields of ATTACH. features: the link's features. send(name, fields) sends a message on this channel.
  constructor({ attach, features, positions, acceptance, send }) {
    const { contract, committed } = attach;
    const { prompt, sampling } = contract;
    this.send = send;
    this.tokens = [...prompt, ...committed]; // the verified prefix
    const digest = this.tokens.reduce(extend, sha256(encode(Contract.write(contract))));
    this.tree = new DraftTree(this.tokens.length, digest, Math.min(prompt.length + contract.max_tokens, positions), contract.stop_tokens);
    this.#contract = contract;
    this.#parameters = parametersOf(contract);
    // If the target uses its own sampler, the most likely token is the best draft (S-22).
    this.#sampling = { ...sampling, min_p: this.#parameters?.min_p, temperature: sampling.method === Method.OWN ? 0 : sampling.temperature };
    this.#credit = attach.credit;
    this.#window = attach.window;
    this.#width = features.includes(Feature.TREES) ? Math.min(attach.width, WIDTH) : 1;
    this.#scores = features.includes(Feature.SCORES);
    this.#met = new Set(this.tokens);
    this.#acceptance = acceptance;
  }

  // Returns the best node to expand, or none while there is no credit for its children.
  get next() {
    return this.tree.nodes.length < this.#credit ? this.tree.likeliest(FLOOR) : undefined;
  }

  textTo(node) {
    return [...this.tokens, ...this.tree.pathTo(node)];
  }

  advance(message, now) {
    const path = this.#pathOf(message);
    if (path.length) {
      this.#learn(path);
      this.tokens.push(...path);
      for (const token of path) this.#met.add(token);
      this.tree.reroot(path);
      for (const node of [this.tree.root, ...this.tree.nodes]) this.#grow(node, node.spare);
      this.#flush.advanced(now);
    }
    this.#credit = message.credit ?? this.#credit;
    this.#window = message.window ?? this.#window;
  }

  // Adds the model's top choices as children of `node`. The model has just computed `text`, which ends in that node.
  expand(node, text, model) {
    const count = this.#sampling.temperature || this.#parameters ? CANDIDATES : FIELD;
    let row = model.likeliest(count, this.#met);
    if (this.#parameters) row = adjusted(row, this.#parameters, text, this.#contract.prompt.length);
    node.expanded = true;
    this.#grow(node, choices(row, this.#sampling, node.position).slice(0, this.#width));
  }

  // Timers cannot fire during a forward pass, so anything that would become due during it is sent first.
  beforeStep(now) {
    if (this.due < now + this.#flush.step) this.propose(Math.max(this.due, now));
  }

  afterStep(took, now) {
    this.#flush.stepped(took);
    this.propose(now);
  }

  // Sends the drafts that are due.
  propose(now) {
    const { unsent, nodes } = this.tree;
    const sent = nodes.length - unsent.length;
    // The credit may have been lowered since they were drafted (D-6).
    const waiting = unsent.slice(0, Math.max(this.#credit - sent, 0));
    this.due = Infinity;
    if (!waiting.length) return;
    const { next } = this;
    const chance = (node) => probabilityOf(node.cost - this.tree.root.cost);
    const gain = waiting.reduce((sum, node) => sum + chance(node), 0);
    const more = next ? now + this.#flush.step : Infinity;
    const facts = { unsent: waiting.length, sent, window: this.#window, gain, prospect: next ? chance(next) : 0, now, more };
    const due = waiting.length < this.#window ? this.#flush.due(facts) : now;
    if (due > now) {
      this.due = due;
      return;
    }
    for (const group of this.tree.take(waiting, MAX_NODES)) this.#sendGroup(group);
    this.#flush.flushed(now);
  }

  #sendGroup({ base, members }) {
    const parents = Uint8Array.from(members, (node) => members.indexOf(node.parent) + 1);
    this.send("PROPOSE", {
      position: base.position,
      base: base.digest.subarray(0, SHORT_DIGEST_BYTES),
      tokens: members.map((node) => node.token),
      parents: parents.every((parent, i) => parent === i) ? undefined : parents,
      scores: this.#scores ? Uint8Array.from(members, (node) => node.score) : undefined,
    });
  }

  // Returns the tokens by which an ADVANCE extends the prefix. Throws a Refusal if it is inconsistent (D-7).
  #pathOf({ position, ref, tokens }) {
    const refusal = (text) => new Refusal(Code.ADVANCE_INVALID, "D-7", text);
    const size = this.#contract.vocabulary_size;
    const outside = tokens.find((token) => token >= size);
    if (outside !== undefined) throw refusal(`ADVANCE.tokens holds id ${outside}; the vocabulary has ${size} entries`);
    const node = this.tree.find(ref);
    if (!node) throw refusal(`ref ${ref} is not a node of this channel below the last announced prefix`);
    const path = [...this.tree.pathTo(node), ...tokens];
    if (position !== this.tokens.length + path.length) {
      throw refusal(`position ${position}, but prefix ${this.tokens.length} grew by ${path.length} tokens`);
    }
    return path;
  }

  // The accepted path shows what the target chose after each prefix, which calibrates the scores.
  #learn(path) {
    let node = this.tree.root;
    for (const token of path) {
      [...node.children.values()].forEach((child, rank) => this.#acceptance.of(rank === 0).observe(child.raw, child.token === token));
      node = node.children.get(token);
      if (!node) return;
    }
  }

  // Adds the choices that are likely enough and within credit. The root's best choice always counts as likely enough.
  #grow(node, offered) {
    const { tree } = this;
    node.spare = [];
    for (const choice of offered) {
      const first = !node.children.size && !node.spare.length;
      if (!first && choice.cost > SIBLING_FLOOR) continue;
      const score = this.#acceptance.of(!node.children.size).corrected(choice.cost);
      const unlikely = node.cost + score > tree.root.cost + FLOOR && !(first && node === tree.root);
      if (unlikely || tree.nodes.length >= this.#credit) node.spare.push(choice);
      else tree.add(node, choice.token, score, choice.cost);
    }
  }
}
