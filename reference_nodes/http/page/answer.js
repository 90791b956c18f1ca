// One answer on the page: its words as they come, what interrupted it, who wrote it and how fast.

import { nameOf } from "./cluster.js";
import { colour } from "./colours.js";
import { element } from "./element.js";
import { named, THIS_DEVICE } from "./proposers.js";
import { Words } from "./words.js";
import { Written } from "./written.js";

export class AnswerView {
  // runs, thought: what it says already, and what the model thought before.
  constructor(runs = [], thought = "") {
    this.thought = element("p");
    this.fold = element("details", { class: "thought" }, element("summary", {}, "Thoughts"), this.thought);
    this.think(thought);
    this.words = new Words();
    this.words.add(runs);
    this.text = new Written((place, text) => this.words.show(place, text));
    this.notes = element("div");
    this.facts = element("p", {}, "reading …");
    this.buttons = element("p", { class: "actions" });
    const foot = element("footer", {}, this.facts, this.buttons);
    this.element = element("li", { class: "answer open" }, this.fold, this.text.element, this.notes, foot);
    this.begin = null;
    this.written = false;
    // As plain text, until somebody has read the Markdown.
    if (this.words.length) this.text.show(0, [[0, null, ["p", [0, this.words.text]]]]);
  }

  // All that has been thought so far.
  think(text) {
    const shown = this.thought.textContent;
    if (text.startsWith(shown)) this.thought.append(text.slice(shown.length));
    else this.thought.replaceChildren(text);
    this.fold.hidden = !text;
  }

  say({ pieces, units, tokens, accepted }) {
    if (pieces) {
      this.words.add(named(pieces));
      this.text.show(...units);
      this.written = true;
    }
    this.fold.firstChild.textContent = pieces ? "Thoughts" : "Thinking …";
    const now = performance.now();
    // The first block begins the clock: what came before it was the prompt.
    if (this.begin === null) [this.begin, this.before] = [now, tokens];
    const seconds = (now - this.begin) / 1000;
    this.figures({ tokens, accepted, rate: seconds > 0.3 ? (tokens - this.before) / seconds : null });
  }

  // Its text as the server has read it, unless newer words have come meanwhile.
  typeset(units) {
    if (!this.written) this.text.show(0, units);
  }

  wait(text) {
    this.facts.replaceChildren(text);
  }

  // What was noted comes again with the rest.
  lost() {
    this.notes.replaceChildren();
    this.begin = null;
    this.wait("no connection: trying again …");
  }

  note(text, kind = "") {
    this.notes.append(element("span", { class: `note ${kind}`, role: "status" }, text));
  }

  // What can be done about a refusal.
  offer(text, ...buttons) {
    this.element.append(element("div", { class: "offer" }, element("p", { role: "status" }, text), ...buttons));
  }

  figures({ tokens, accepted, rate, by = [...this.words.nodes].map(nameOf) }) {
    const share = Math.round((100 * accepted) / (tokens || 1));
    // Nobody points at a word on a phone: the name shows how this device's words look.
    const names = by.flatMap((name) => [", ", name === THIS_DEVICE ? element("span", { class: colour(name) }, name) : name]).slice(1);
    const who = accepted && by.length ? [`${share} % drafted by `, ...names] : ["written by the target alone"];
    this.facts.replaceChildren(
      element("span", { class: "share" }, ...who),
      element("span", {}, rate ? `${rate.toFixed(1)} tokens/s` : ""),
    );
  }

  // It is over. figures: as above, where they are known, and `cut`: why it is not whole.
  end(figures, ...buttons) {
    this.element.classList.remove("open");
    this.fold.firstChild.textContent = "Thoughts";
    if (figures?.tokens) this.figures(figures);
    else this.facts.replaceChildren();
    if (figures?.cut) this.facts.append(element("span", { class: figures.fault && "fault", role: figures.fault && "alert" }, figures.cut));
    this.buttons.replaceChildren(...buttons);
  }
}
