// What the slots of the model's KV cache hold: a trie of all texts that were computed, whichever session asked.
// So a draft that is accepted is not computed again, nor is a chat when its next question comes. When the slots run
// out, the position that was used longest ago makes room.

export class KVCache {
  #model;
  #root;
  #entries; // by slot: {slot, token, parent, children, used}
  #uses = 0;

  constructor(model) {
    this.#model = model;
    this.#clear();
  }

  // One forward toward the end of `text`, which has `model.positions` tokens at most. Gives {rows, done}: how many
  // tokens it computed, and whether the last of them ends the text, so that the model can tell what follows.
  compute(text) {
    this.#uses += 1;
    const path = [];
    let entry = this.#root;
    const follow = (next) => {
      entry = next;
      entry.used = this.#uses;
      path.push(entry.slot);
    };
    // The last token is computed even if it is there, since logits are not kept.
    while (path.length < text.length - 1 && entry.children.has(text[path.length])) follow(entry.children.get(text[path.length]));
    const tokens = text.slice(path.length, path.length + this.#model.rows);
    for (const token of tokens) follow(entry.children.get(token) ?? this.#add(entry, token));
    try {
      this.#model.forward(tokens, path);
    } catch (fault) {
      this.#clear(); // The new slots hold nothing.
      throw fault;
    }
    return { rows: tokens.length, done: path.length === text.length };
  }

  #clear() {
    this.#root = { children: new Map() };
    this.#entries = [];
  }

  #add(parent, token) {
    const slot = this.#entries.length < this.#model.positions ? this.#entries.length : this.#evict();
    const entry = { slot, token, parent, children: new Map() };
    parent.children.set(token, entry);
    this.#entries[slot] = entry;
    return entry;
  }

  // The text under way fits and was used last, so the oldest leaf is none of its tokens.
  #evict() {
    let oldest;
    for (const entry of this.#entries) if (!entry.children.size && !(oldest?.used <= entry.used)) oldest = entry;
    oldest.parent.children.delete(oldest.token);
    return oldest.slot;
  }
}
