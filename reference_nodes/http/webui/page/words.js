// Tracks which machine drafted each part of a response, and colors the text accordingly.

import { nameOf } from "./cluster.js";
import { colour } from "./colours.js";
import { element } from "./element.js";

export class Words {
  constructor() {
    this.runs = []; // [text, node] for each run of text from one drafter; node is null for the target
    this.ends = []; // the end offset of each run
    this.nodes = new Set(); // the drafters that contributed
  }

  get text() {
    return this.runs.map(([text]) => text).join("");
  }

  get length() {
    return this.ends.at(-1) ?? 0;
  }

  add(pieces) {
    for (const [text, node] of pieces) {
      const last = this.runs.at(-1);
      if (node) this.nodes.add(node);
      if (last && last[1] === node) {
        last[0] += text;
        this.ends[this.ends.length - 1] += text.length;
      } else {
        this.ends.push(this.length + text.length);
        this.runs.push([text, node]);
      }
    }
  }

  // Discards the text after offset `place`.
  cut(place) {
    const run = this.at(place);
    const begin = this.ends[run - 1] ?? 0;
    const [text, node] = this.runs[run] ?? ["", null];
    this.runs.length = this.ends.length = Math.min(run, this.runs.length);
    this.nodes = new Set(this.runs.map(([, node]) => node).filter(Boolean));
    if (place > begin) this.add([[text.slice(0, place - begin), node]]);
  }

  // Returns nodes for `text`, which starts at offset `place`, colored by drafter.
  show(place, text) {
    const parts = document.createDocumentFragment();
    const end = place + text.length;
    for (let run = this.at(place), from = place; from < end; run++) {
      const to = Math.min(this.ends[run] ?? end, end);
      const part = text.slice(from - place, to - place);
      const node = this.runs[run]?.[1];
      parts.append(node ? element("span", { class: colour(node), title: `drafted by ${nameOf(node)}` }, part) : part);
      from = to;
    }
    return parts;
  }

  // Returns the index of the run that contains offset `place`.
  at(place) {
    let [low, high] = [0, this.ends.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.ends[middle] > place) high = middle;
      else low = middle + 1;
    }
    return low;
  }
}
