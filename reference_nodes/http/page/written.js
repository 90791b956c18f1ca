// An answer's text as elements: the server reads the Markdown, and sends trees of which only the last ones change.
// A tree is "text", [place in the answer, "text"], or [tag, {attributes}, ...trees].

import { copyButton } from "./copying.js";
import { element, symbol } from "./element.js";

const TAGS = new Set(
  "p h1 h2 h3 h4 h5 h6 ul ol li blockquote hr table thead tbody tr th td pre code em strong s a span".split(" "),
);

export class Written {
  // leaf(place, text): the nodes that show a piece of the answer.
  constructor(leaf) {
    this.leaf = leaf;
    this.element = element("div", { class: "text" });
    this.units = []; // the node of each
    this.holders = new Map(); // by the number of the unit that began it: what several are in
  }

  // Replaces everything from a unit on.
  show(first, units) {
    for (const node of this.units.splice(first)) node.remove();
    for (const [of, { outer }] of this.holders)
      if (of >= first) {
        outer.remove();
        this.holders.delete(of);
      }
    for (const [of, holder, tree] of units) {
      const node = this.build(tree);
      this.units.push(node);
      this.place(of, holder).append(node);
    }
  }

  place(of, holder) {
    if (!holder) return this.element;
    if (!this.holders.has(of)) {
      const made = hold(element(...parts(holder).slice(0, 2)));
      this.holders.set(of, made);
      this.element.append(made.outer);
    }
    return this.holders.get(of).inner;
  }

  // What cannot be built is shown as its words, and takes nothing else with it.
  build(tree) {
    try {
      return this.made(tree);
    } catch {
      return document.createTextNode(words(tree));
    }
  }

  made(tree) {
    if (typeof tree === "string") return document.createTextNode(tree);
    if (typeof tree[0] === "number") return this.leaf(...tree);
    const [tag, attributes, children] = parts(tree);
    if (tag === "math") return formula(tree, attributes);
    const inside = document.createDocumentFragment();
    for (const child of children) inside.append(this.build(child));
    if (tag === "a") return link(attributes, inside);
    if (tag === "span" && attributes.title) return noLink(attributes.title, inside);
    return hold(element(TAGS.has(tag) ? tag : "span", attributes, inside)).outer;
  }
}

function parts([tag, ...rest]) {
  const attributes = typeof rest[0] === "object" && !Array.isArray(rest[0]) ? rest.shift() : {};
  return [tag, attributes, rest];
}

const words = (tree) => (typeof tree === "string" ? tree : parts(tree)[2].map(words).join(""));

// What is wider than the window scrolls by itself.
function hold(inner) {
  if (inner.localName === "table") return { inner, outer: element("div", { class: "wide" }, inner) };
  if (inner.localName !== "pre") return { inner, outer: inner };
  const head = element("header", {}, element("span", {}, inner.dataset.language), copyButton(() => inner.textContent, "Copy code"));
  return { inner, outer: element("div", { class: "code" }, head, inner) };
}

// In MathML, which the server has read from LaTeX; who points at it sees that. A large one scrolls by itself.
function formula(tree, { display, alttext }) {
  const block = display === "block";
  return element(block ? "div" : "span", { class: block && "wide", title: alttext }, symbols(tree));
}

function symbols(tree) {
  if (typeof tree === "string") return tree;
  const [tag, attributes, children] = parts(tree);
  return symbol(tag, attributes, ...children.map(symbols));
}

// Where a link leads is said beside it, unless its text is an address of that very host.
function link({ href, title }, inside) {
  const told = title ? `${href} ${title}` : href;
  let address;
  try {
    address = new URL(href);
  } catch {
    return noLink(told, inside); // such as http://localhost:PORT
  }
  const mail = address.protocol === "mailto:";
  const place = mail ? address.pathname : address.host;
  const text = inside.textContent;
  const [, host, rest] = /^(?:https?:\/\/)?([^/]*)(.*)$/is.exec(text);
  const named = mail ? text.replace(/^mailto:/i, "") : !/[^!-~]/.test(rest) && host.toLowerCase();
  const made = element("a", { href, target: "_blank", rel: "noopener noreferrer", title: told }, inside);
  if (named !== place) made.append(beside(place));
  return made;
}

// An address that leads nowhere from here is text.
const noLink = (address, inside) => element("span", {}, ...(inside.textContent === address ? [inside] : [inside, beside(address)]));

const beside = (text) => element("small", {}, ` (${text})`);
