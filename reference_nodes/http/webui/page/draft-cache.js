// The browser drafter's prefix cache: a trie of all token sequences in the model's KV cache, shared by all sessions.
// Accepted drafts and earlier chat turns are therefore not recomputed. When the slots run out, the least recently used
// position is evicted.

export class KVCache {
  #model;
  #root;
  #entries; // by slot: {slot, token, parent, children, used}
  #uses = 0;

  constructor(model) {
    this.#model = model;
    this.#clear();
  }

  // Runs one forward pass toward the end of `text`, which has at most `model.positions` tokens. Returns {rows, done}: the
  // number of tokens computed, and whether they reach the end of the text, so that the model can predict the next token.
  compute(text) {
    this.#uses += 1;
    const path = [];
    let entry = this.#root;
    const follow = (next) => {
      entry = next;
      entry.used = this.#uses;
      path.push(entry.slot);
    };
    // The last token is recomputed even if it is cached, since logits are not stored.
    while (path.length < text.length - 1 && entry.children.has(text[path.length])) follow(entry.children.get(text[path.length]));
    const tokens = text.slice(path.length, path.length + this.#model.rows);
    for (const token of tokens) follow(entry.children.get(token) ?? this.#add(entry, token));
    try {
      this.#model.forward(tokens, path);
    } catch (fault) {
      this.#clear(); // The new slots were never filled.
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

  // The current sequence fits and was used last, so the oldest leaf is never one of its tokens.
  #evict() {
    let oldest;
    for (const entry of this.#entries) if (!entry.children.size && !(oldest?.used <= entry.used)) oldest = entry;
    oldest.parent.children.delete(oldest.token);
    return oldest.slot;
  }
}
