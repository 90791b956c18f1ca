// Codecs for the field types of protocol messages (SPEC.md, sections 2.3 and 20.1).
//
// A codec has `read(item, where)`, which returns the value of a CBOR item or throws a Refusal that names `where`, and
// `write(value)`, which returns the item.

import { Code, Refusal } from "./draft-refusal.js";

const TOKEN_BYTES = 3;
const unchanged = (value) => value;

export const invalid = (clause, text) => new Refusal(Code.MESSAGE_INVALID, clause, text);

function need(fits, where, what) {
  if (!fits) throw invalid("R-5", `${where} has the wrong type; expected ${what}`);
}

function within(count, least, most, where, unit = "") {
  if (count < least || count > most) throw invalid("R-5", `${where}: ${count}${unit}, outside ${least} to ${most}`);
}

export const uint = (least, most) => ({
  read(item, where) {
    need(typeof item === "number" || typeof item === "bigint", where, "unsigned integer");
    within(item, least, most, where);
    return item;
  },
  write: unchanged,
});

export const bytes = (least, most = least) => ({
  read(item, where) {
    need(item instanceof Uint8Array, where, "byte string");
    within(item.length, least, most, where, " bytes");
    return item;
  },
  write: unchanged,
});

export const text = (most) => ({
  read(item, where) {
    need(typeof item === "string", where, "text string");
    within(new TextEncoder().encode(item).length, 0, most, where, " bytes");
    return item;
  },
  // Text fields are only for display, so an overlong one is truncated at a character boundary.
  write: (value) => value.slice(0, new TextEncoder().encodeInto(value, new Uint8Array(most)).read),
});

export const tokens = (least, most) => ({
  read(item, where) {
    need(item instanceof Uint8Array && item.length % TOKEN_BYTES === 0, where, "token string");
    const length = item.length / TOKEN_BYTES;
    within(length, least, most, where, " tokens");
    const tokenAt = (at) => (item[at] << 16) | (item[at + 1] << 8) | item[at + 2];
    return Array.from({ length }, (_, i) => tokenAt(i * TOKEN_BYTES));
  },
  write: (value) => Uint8Array.from(value.flatMap((token) => [token >> 16, (token >> 8) & 255, token & 255])),
});

export const array = (kind, most) => ({
  read(item, where) {
    need(Array.isArray(item), where, "array");
    within(item.length, 0, most, where, " entries");
    return item.map((entry, i) => kind.read(entry, `${where}[${i}]`));
  },
  write: (value) => value.map(kind.write),
});

export const ascending = (kind) => ({
  ...kind,
  read(item, where) {
    const values = kind.read(item, where);
    const at = values.findIndex((value, i) => i > 0 && value <= values[i - 1]);
    if (at > 0) throw invalid("R-6", `${where}: ${values[at]} after ${values[at - 1]}; values must ascend, each once`);
    return values;
  },
});

export const optional = (kind) => ({ ...kind, optional: true });

// fields: name -> [key, kind], by ascending key. closed: unknown odd keys are refused too (S-12).
// check(value, where) validates constraints between fields.
export function record(fields, { closed = false, check } = {}) {
  const table = Object.entries(fields);
  const known = new Set(table.map(([, [key]]) => key));
  return {
    read(item, where) {
      need(item instanceof Map, where, "map");
      for (const key of item.keys()) {
        if (known.has(key)) continue;
        if (closed || BigInt(key) % 2n === 0n) throw invalid(closed ? "S-12" : "R-1", `${where} has the unknown key ${key}`);
      }
      const value = {};
      for (const [name, [key, kind]] of table) {
        if (item.has(key)) value[name] = kind.read(item.get(key), `${where}.${name}`);
        else if (!kind.optional) throw invalid("R-4", `${where}.${name} is missing`);
      }
      check?.(value, where);
      return value;
    },
    write(value) {
      const present = table.filter(([name]) => value[name] !== undefined);
      return new Map(present.map(([name, [key, kind]]) => [key, kind.write(value[name])]));
    },
  };
}
