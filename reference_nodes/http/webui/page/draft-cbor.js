// Strict CBOR (SPEC.md, section 8). An item is an unsigned integer (a Number, or a BigInt from 2^53 on), a Uint8Array,
// a string, an Array, or a Map whose keys ascend.

import { bigEndian, concat } from "./draft-bytes.js";
import { Code, Refusal } from "./draft-refusal.js";

const [UINT, BYTES, TEXT, ARRAY, MAP] = [0, 2, 3, 4, 5];
const FORBIDDEN = { 1: "a negative integer", 6: "a tag", 7: "a float or simple value" };
const MAX_DEPTH = 4;
// The low five bits of a head are its argument if below 24. Otherwise they say how many argument bytes follow.
const [FIRST_LONG, INDEFINITE] = [24, 31];
const LONG_FORMS = [
  { size: 1, least: 24 },
  { size: 2, least: 2 ** 8 },
  { size: 4, least: 2 ** 16 },
  { size: 8, least: 2 ** 32 },
];
const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

function head(major, argument) {
  const form = LONG_FORMS.findLastIndex(({ least }) => argument >= least);
  if (form < 0) return Uint8Array.of((major << 5) | Number(argument));
  return Uint8Array.of((major << 5) | (FIRST_LONG + form), ...bigEndian(argument, LONG_FORMS[form].size));
}

export function encode(item) {
  if (item instanceof Map) return concat([head(MAP, item.size), ...[...item].flatMap((entry) => entry.map(encode))]);
  if (item instanceof Uint8Array) return concat([head(BYTES, item.length), item]);
  if (Array.isArray(item)) return concat([head(ARRAY, item.length), ...item.map(encode)]);
  if (typeof item !== "string") return head(UINT, item);
  const bytes = new TextEncoder().encode(item);
  return concat([head(TEXT, bytes.length), bytes]);
}

// Decodes `payload`, which must be exactly one item. Throws a Refusal at the first byte that breaks a rule.
export function decode(payload) {
  const reader = new Reader(payload);
  const item = reader.item(MAX_DEPTH);
  if (reader.at < payload.length) throw malformed("B-6", `${payload.length - reader.at} bytes follow the item`, reader.at);
  return item;
}

// Decodes a frame's payload, which must be a map.
export function decodeMap(payload) {
  const item = decode(payload);
  if (!(item instanceof Map)) throw malformed("B-8", "the payload is not a map", 0);
  return item;
}

const malformed = (clause, text, offset) => new Refusal(Code.CBOR_MALFORMED, clause, text, { offset });
const ambiguous = (clause, text, offset) => new Refusal(Code.CBOR_NOT_DETERMINISTIC, clause, text, { offset });

class Reader {
  at = 0;

  constructor(payload) {
    this.payload = payload;
  }

  item(depth) {
    const start = this.at;
    const { major, argument } = this.#head();
    if (major === UINT) return argument;
    if (major === BYTES) return this.#take(argument, start);
    if (major === TEXT) return this.#text(argument, start);
    if (!depth) throw malformed("B-5", `nested deeper than ${MAX_DEPTH}`, start);
    // Each iteration consumes a byte or throws, so a huge count is harmless.
    if (major === MAP) return this.#map(argument, depth - 1);
    const items = [];
    while (items.length < argument) items.push(this.item(depth - 1));
    return items;
  }

  #map(count, depth) {
    const map = new Map();
    let last = -1;
    while (map.size < count) {
      const start = this.at;
      const { major, argument: key } = this.#head();
      if (major !== UINT) throw malformed("B-3", "a map key that is not an unsigned integer", start);
      if (key <= last) throw ambiguous("B-3", `map key ${key} after ${last}; keys must ascend`, start);
      map.set(key, this.item(depth));
      last = key;
    }
    return map;
  }

  #text(size, start) {
    const bytes = this.#take(size, start);
    try {
      return utf8.decode(bytes);
    } catch {
      throw malformed("B-7", "text that is not valid UTF-8", start);
    }
  }

  #head() {
    const start = this.at;
    const [first] = this.#take(1, start);
    const [major, info] = [first >> 5, first & 31];
    if (major in FORBIDDEN) throw malformed("B-2", `${FORBIDDEN[major]} is not allowed`, start);
    if (info < FIRST_LONG) return { major, argument: info };
    if (info === INDEFINITE && major !== UINT) throw ambiguous("B-4", "an indefinite length", start);
    const form = LONG_FORMS[info - FIRST_LONG];
    if (!form) throw malformed("B-1", `reserved additional information ${info}`, start);
    const value = this.#take(form.size, start).reduce((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
    if (value < form.least) throw ambiguous("B-4", `${value} in ${form.size} bytes is not the shortest form`, start);
    return { major, argument: value > Number.MAX_SAFE_INTEGER ? value : Number(value) };
  }

  #take(size, start) {
    if (size > this.payload.length - this.at) throw malformed("B-1", "the payload ends within an item", start);
    this.at += size;
    return this.payload.subarray(this.at - size, this.at);
  }
}
