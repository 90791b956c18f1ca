// The suite's static questions, put to the page's own modules. This file only turns JSON into their values and back.

import { Acceptance } from "../../../reference_nodes/http/webui/page/draft-acceptance.js";
import { equal } from "../../../reference_nodes/http/webui/page/draft-bytes.js";
import { decode, decodeMap, encode } from "../../../reference_nodes/http/webui/page/draft-cbor.js";
import { extend, sha256 } from "../../../reference_nodes/http/webui/page/draft-digest.js";
import { FrameReader, encodeFrame } from "../../../reference_nodes/http/webui/page/draft-frames.js";
import { Contract, MAX_NODES, MESSAGES, NAME_OF_TYPE, SHORT_DIGEST_BYTES } from "../../../reference_nodes/http/webui/page/draft-messages.js";
import { gumbel, log2, philox, weight, wordOf } from "../../../reference_nodes/http/webui/page/draft-noise.js";
import { adjusted, costOf, scored } from "../../../reference_nodes/http/webui/page/draft-sampling.js";
import { Session } from "../../../reference_nodes/http/webui/page/draft-session.js";

export class Unsupported extends Error {}
export class NoAnswer extends Error {}

const BYTE_FIELDS = ["node_id", "instance", "cluster", "nonce", "negotiated", "session", "vocabulary_digest", "profile", "parameters", "base", "parents", "scores"];

// The page's own way with hexadecimal is for digests, and too slow for the suite's megabytes.
const fromHex = (text) => new Uint8Array(Buffer.from(text, "hex"));

export function forJson(_, value) {
  if (value instanceof Uint8Array) return Buffer.from(value).toString("hex");
  return typeof value === "bigint" ? String(value) : value;
}

// Fields as JSON has them, with byte strings and seeds as the page has them.
function fieldsOf(json) {
  return JSON.parse(JSON.stringify(json), (name, value) => (BYTE_FIELDS.includes(name) ? fromHex(value) : name === "seed" ? BigInt(value) : value));
}

function itemOf(item) {
  if (item instanceof Map) return { map: [...item].map(([key, value]) => [key, itemOf(value)]) };
  if (item instanceof Uint8Array) return { bytes: item };
  if (Array.isArray(item)) return { array: item.map(itemOf) };
  return typeof item === "string" ? { text: item } : { uint: item };
}

// `cut`, which the suite does not send, is the size of the pieces in which the reader gets the stream.
function split({ bytes, max_payload = 2 ** 20, end = true, cut = 4096 }) {
  const [stream, reader, frames] = [fromHex(bytes), new FrameReader(max_payload), []];
  for (let at = 0; at < stream.length; at += cut) frames.push(...reader.feed(stream.subarray(at, at + cut)));
  const rest = frames.reduce((left, { payload }) => left - 8 - payload.length, stream.length);
  if (rest && end) throw new Unsupported("a tab cannot answer once its WebSocket has closed, so it has no word for this");
  return { frames, rest };
}

export const decoders = {
  cbor: ({ bytes }) => ({ item: itemOf(decode(fromHex(bytes))) }),
  frame: split,
  message(request) {
    const [{ type, channel, payload }] = split(request).frames;
    const name = NAME_OF_TYPE.get(type);
    const item = decodeMap(payload);
    if (!MESSAGES[name]?.fields) throw new Unsupported("a drafter does not read the fields of this type");
    return { message: { type: name, channel, fields: MESSAGES[name].fields.read(item, name) } };
  },
};

export function encodeMessage({ type: name, channel, fields }) {
  if (!MESSAGES[name]?.fields) throw new Unsupported("a drafter does not write this type");
  return { bytes: encodeFrame(MESSAGES[name].type, channel, encode(MESSAGES[name].fields.write(fieldsOf(fields)))) };
}

const rowOf = (row) => row.map(([token, bits]) => ({ token, logit: new DataView(fromHex(bits).buffer).getFloat32(0) }));

function bitsOf(logit) {
  const bytes = new Uint8Array(4);
  new DataView(bytes.buffer).setFloat32(0, logit);
  return bytes;
}

function inOrder({ row, position, ...sampling }) {
  try {
    return scored(rowOf(row), sampling, position);
  } catch (fault) {
    throw fault.constructor === Error ? new NoAnswer(fault.message) : fault;
  }
}

function choose(input) {
  const [first, second = { score: -Infinity }] = inOrder(input);
  return { token: first.token, margin: Math.min(first.score - second.score, 2 ** 32 - 1) };
}

// Puts the nodes of a PROPOSE into the tree, as if the tab had drafted and sent them.
function plant(tree, { base, tokens, parents }) {
  const nodes = [[tree.root, ...tree.nodes].find((node) => equal(node.digest.subarray(0, SHORT_DIGEST_BYTES), base))];
  tokens.forEach((token, i) => {
    const parent = nodes[parents?.[i] ?? i];
    if (!parent || parent.children.has(token)) throw new Unsupported("the tab proposes no prefix twice, and none that it knows to be past");
    tree.add(parent, token, 0, 0);
    nodes.push(parent.children.get(token));
  });
  tree.take(tree.unsent, MAX_NODES);
}

export const functions = {
  philox: ({ counter, key }) => ({ words: philox(counter, key) }),
  word: ({ seed, domain, position, token }) => ({ word: wordOf(seed, position, token, domain) }),
  fixed({ name, inputs }) {
    const found = { L: log2, G: gumbel, W: weight }[name];
    if (!found) throw new Unsupported("the tab has it as a part of `choose` only");
    return { values: inputs.map((input) => found(input)) };
  },
  choose,
  choose_min_p: choose,
  siblings: ({ count, ...input }) => ({ tokens: inOrder(input).slice(0, count).map(({ token }) => token) }),
  score: (input) => ({ score: costOf(input.weight, input.total) }),
  adjust({ row, parameters, prompt, stream }) {
    return { row: adjusted(rowOf(row), parameters, [...prompt, ...stream], prompt.length).map(({ token, logit }) => [token, bitsOf(logit)]) };
  },
  prefix({ contract, tokens }) {
    const digests = [sha256(fromHex(contract))];
    for (const token of tokens) digests.push(extend(digests.at(-1), token));
    return { digests };
  },
  contract(input) {
    const encoding = encode(Contract.write(fieldsOf(input.contract)));
    return { encoding, digest: sha256(encoding) };
  },
  drafter(input) {
    const { steps, ...attach } = fieldsOf(input);
    const session = new Session({ attach, features: [], positions: Infinity, acceptance: new Acceptance() });
    const results = [];
    for (const { propose, advance } of steps) {
      const { tree } = session;
      if (propose) plant(tree, propose);
      else {
        session.advance(advance, 0);
        results.push({ position: tree.root.position, digest: tree.root.digest, outstanding: tree.nodes.length });
      }
    }
    return { results };
  },
};
