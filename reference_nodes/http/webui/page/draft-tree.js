// The browser drafter's draft tree for one session, rooted at the verified prefix (SPEC.md, section 12).

import { extend } from "./draft-digest.js";

// A node of the tree: one possible continuation of the prefix.
class Node {
  children = new Map(); // by token, the first choice first
  spare = []; // choices not added yet, for lack of credit or because they were too unlikely from the root at the time
  expanded = false;
  number = 0; // assigned when the node is sent (D-4)

  // score: the token's calibrated negative log probability, in 1/16 bits. raw: the draft model's uncalibrated score.
  // cost: the sum of the scores along the path to this node.
  constructor({ token, parent, position, digest, score = 0, raw = 0 }) {
    Object.assign(this, { token, parent, position, digest, score, raw, cost: score + (parent?.cost ?? 0) });
  }

  below(token, score, raw) {
    return new Node({ token, parent: this, position: this.position + 1, digest: extend(this.digest, token), score, raw });
  }
}

export class DraftTree {
  nodes = []; // all nodes below the root, parents first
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

  // Returns the most likely expandable node (the older one on ties), if its cost from the root is at most `floor`.
  likeliest(floor) {
    if (!this.root.expanded && this.root.position < this.end) return this.root;
    let best;
    for (const node of this.nodes) {
      const open = !node.expanded && node.position < this.end && !this.stopTokens.includes(node.token);
      if (open && node.cost - this.root.cost <= floor && (!best || node.cost < best.cost)) best = node;
    }
    return best;
  }

  // Returns the root for 0, else the node below it that was sent with this number, if any.
  find(number) {
    return number ? this.nodes.find((node) => node.number === number) : this.root;
  }

  // The tokens that lead from the root to `node`.
  pathTo(node) {
    const path = [];
    for (; node !== this.root; node = node.parent) path.push(node.token);
    return path.reverse();
  }

  // Moves the root along `path`, keeping the subtree below it.
  reroot(path) {
    for (const token of path) this.root = this.root.children.get(token) ?? this.root.below(token);
    this.root.parent = undefined;
    const kept = new Set([this.root]);
    for (const node of this.nodes) if (kept.has(node.parent)) kept.add(node);
    this.nodes = [...kept].slice(1);
  }

  // Numbers the unsent `nodes` and returns them as [{base, members}], one group per PROPOSE.
  // A group is a connected subtree below the root or below a node that was sent earlier.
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
