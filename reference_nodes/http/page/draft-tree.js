// What the tab guesses for one session: a tree below the verified prefix (SPEC.md, section 12).

import { extend } from "./draft-digest.js";

// A prefix that may come to be.
class Node {
  children = new Map(); // by token, the first choice first
  spare = []; // choices that did not fit yet: the credit was used up, or they were too unlikely from the root of then
  expanded = false;
  number = 0; // once it is sent (D-4)

  // score: how unlikely the token is by what the tab has learned, in 1/16 bits. raw: by the draft model.
  // cost: the sum of the scores that lead here.
  constructor({ token, parent, position, digest, score = 0, raw = 0 }) {
    Object.assign(this, { token, parent, position, digest, score, raw, cost: score + (parent?.cost ?? 0) });
  }

  below(token, score, raw) {
    return new Node({ token, parent: this, position: this.position + 1, digest: extend(this.digest, token), score, raw });
  }
}

export class DraftTree {
  nodes = []; // all that hang below the root, parents first
  #numbered = 0;

  // position, digest: of the verified prefix. Nothing is drafted from the position `end` on, nor below a stop token.
  constructor(position, digest, end, stopTokens) {
    this.root = new Node({ position, digest });
    this.end = end;
    this.stopTokens = stopTokens;
  }

  get unsent() {
    return this.nodes.filter((node) => !node.number);
  }

  add(parent, token, score, raw) {
    const node = parent.below(token, score, raw);
    parent.children.set(token, node);
    this.nodes.push(node);
  }

  // The likeliest node that can be expanded, the older one among equals, if it costs `floor` at most from the root.
  likeliest(floor) {
    if (!this.root.expanded && this.root.position < this.end) return this.root;
    let best;
    for (const node of this.nodes) {
      const open = !node.expanded && node.position < this.end && !this.stopTokens.includes(node.token);
      if (open && node.cost - this.root.cost <= floor && (!best || node.cost < best.cost)) best = node;
    }
    return best;
  }

  // The root for 0, else the node below it that was sent with this number, if there is one.
  find(number) {
    return number ? this.nodes.find((node) => node.number === number) : this.root;
  }

  // The tokens that lead from the root to `node`.
  pathTo(node) {
    const path = [];
    for (; node !== this.root; node = node.parent) path.push(node.token);
    return path.reverse();
  }

  // Moves the root along `path`, and keeps what hangs below it.
  reroot(path) {
    for (const token of path) this.root = this.root.children.get(token) ?? this.root.below(token);
    this.root.parent = undefined;
    const kept = new Set([this.root]);
    for (const node of this.nodes) if (kept.has(node.parent)) kept.add(node);
    this.nodes = [...kept].slice(1);
  }

  // Numbers `nodes`, which were not sent yet, and gives them as [{base, members}]: one for each PROPOSE.
  // A group is what hangs together below the root or below a node that was sent before.
  take(nodes, most) {
    const groups = [];
    const [below, holding] = [new Map(), new Map()];
    for (const node of nodes) {
      let group = holding.get(node.parent) ?? below.get(node.parent);
      if (!group || group.members.length === most) {
        group = { base: node.parent, members: [] };
        groups.push(group);
        below.set(node.parent, group);
      }
      group.members.push(node);
      holding.set(node, group);
    }
    for (const { members } of groups) for (const node of members) node.number = ++this.#numbered;
    return groups;
  }
}
