// Builds a response's DOM from the Markdown trees that the server sends. While streaming, only the last trees change.
// A tree is "text", [offset in the response, "text"], or [tag, {attributes}, ...trees]. See chat/_incremental_markdown.py for units.

import { copyButton } from "./copying.js";
import { element, symbol } from "./element.js";

const TAGS = new Set(
  "p h1 h2 h3 h4 h5 h6 ul ol li blockquote hr table thead tbody tr th td pre code em strong s a span".split(" "),
);

export class Written {
  // leaf(place, text): returns the DOM nodes for the text at an offset.
  constructor(leaf) {
    this.leaf = leaf;
    this.element = element("div", { class: "text" });
    this.units = []; // the DOM node of each unit
    this.holders = new Map(); // parent elements shared by several units, by the index of the first
  }

  // Replaces all units from index `first` on.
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

  // A tree that cannot be built is shown as plain text, without affecting the others.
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

// Wraps tables and code blocks so that they scroll horizontally.
function hold(inner) {
  if (inner.localName === "table") return { inner, outer: element("div", { class: "wide" }, inner) };
  if (inner.localName !== "pre") return { inner, outer: inner };
  const head = element("header", {}, element("span", {}, inner.dataset.language), copyButton(() => inner.textContent, "Copy code"));
  return { inner, outer: element("div", { class: "code" }, head, inner) };
}

// Renders MathML that the server converted from LaTeX. The tooltip shows the LaTeX, and a wide formula scrolls.
function formula(tree, { display, alttext }) {
  const block = display === "block";
  return element(block ? "div" : "span", { class: block && "wide", title: alttext }, symbols(tree));
}

function symbols(tree) {
  if (typeof tree === "string") return tree;
  const [tag, attributes, children] = parts(tree);
  return symbol(tag, attributes, ...children.map(symbols));
}

// Shows the destination host next to a link, unless its text is already a URL on that host.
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

// Renders a URL that cannot be a link as plain text.
const noLink = (address, inside) => element("span", {}, ...(inside.textContent === address ? [inside] : [inside, beside(address)]));

const beside = (text) => element("small", {}, ` (${text})`);
