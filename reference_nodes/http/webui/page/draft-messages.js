// Schemas of the protocol messages that a drafter sends or receives. Messages and fields are named as in SPEC.md.

import { array, ascending, bytes, invalid, optional, record, text, tokens, uint } from "./draft-fields.js";

export const Role = { LEADER: 2, DRAFTER: 3, VERIFIER: 4 };
export const Feature = { TREES: 1, SCORES: 3, PARAMETERS: 17 };
export const Method = { COUPLED: 0, OWN: 4 };
export const DetachReason = { LEAVING: 6, OVERLOADED: 8 };
export const MAX_NODES = 255;
export const SHORT_DIGEST_BYTES = 16;

const [MAX_PROMPT, MAX_VOCABULARY] = [2 ** 18, 2 ** 24];
const [u16, u32, u64] = [uint(0, 2 ** 16 - 1), uint(0, 2 ** 32 - 1), uint(0, 2n ** 64n - 1n)];
const positive = uint(1, 2 ** 32 - 1);
const digest = bytes(32);

function inVocabulary(ids, { vocabulary_size: size }, where) {
  const outside = ids.find((token) => token >= size);
  if (outside !== undefined) throw invalid("R-7", `${where} holds id ${outside}; the vocabulary has ${size} entries`);
}

const Limits = record({
  max_payload: [1, uint(2 ** 16, 2 ** 24 - 1)],
  max_channels: [2, uint(1, 2 ** 16 - 1)],
  heartbeat_ms: [3, uint(50, 600000)],
});

// Keys from 9 on belong to extensions that a drafter does not use. They are odd, and so ignored.
const ModelOffer = record({
  role: [1, u16],
  name: [2, text(128)],
  vocabulary_size: [3, uint(1, MAX_VOCABULARY)],
  vocabulary_digest: [4, digest],
  max_context: [5, positive],
  profile: [6, optional(digest)],
  profile_text: [7, optional(text(512))],
});

const Hello = record(
  {
    version_min: [1, uint(1, 2 ** 16 - 1)],
    version_max: [2, uint(1, 2 ** 16 - 1)],
    node_id: [3, digest],
    instance: [4, bytes(8)],
    roles: [5, ascending(array(u16, 16))],
    cluster: [6, bytes(16)],
    features: [7, ascending(array(u16, 64))],
    limits: [8, Limits],
    models: [9, array(ModelOffer, 16)],
    nonce: [10, bytes(16)],
    agent: [11, text(128)],
  },
  {
    check({ version_min: least, version_max: most }) {
      if (least > most) throw invalid("C-7", `HELLO.version_min ${least} is above version_max ${most}`);
    },
  },
);

// The record that READY's digest covers, after the two HELLO messages (C-6).
export const Outcome = record({ version: [1, u16], features: [2, array(u16, 64)] });

const Fault = record({
  code: [1, u16],
  clause: [2, text(32)],
  text: [3, text(512)],
  message_type: [4, optional(uint(0, 255))],
  offset: [5, optional(u32)],
  retry_ms: [9, optional(u32)],
});

const Capacity = record({
  role: [1, u16],
  sessions: [2, u32],
  room: [3, u32],
  busy: [5, optional(uint(0, 2 ** 16))],
  leaving_ms: [7, optional(u32)],
});

const Sampling = record(
  { method: [1, u16], temperature: [2, u32], top_k: [3, uint(0, MAX_VOCABULARY)], top_p: [4, uint(1, 2 ** 16)], seed: [5, u64] },
  { closed: true },
);

export const Contract = record(
  {
    prompt: [1, tokens(1, MAX_PROMPT)],
    sampling: [2, Sampling],
    max_tokens: [3, positive],
    stop_tokens: [4, ascending(tokens(0, 64))],
    vocabulary_size: [5, uint(1, MAX_VOCABULARY)],
    vocabulary_digest: [6, digest],
    model: [7, text(128)],
    commit_profile: [8, u16],
    profile: [9, optional(digest)],
    parameters: [11, optional(bytes(1, 2 ** 18))],
  },
  {
    closed: true,
    check(contract, where) {
      inVocabulary(contract.prompt, contract, `${where}.prompt`);
      inVocabulary(contract.stop_tokens, contract, `${where}.stop_tokens`);
    },
  },
);

// The record encoded in a contract's `parameters` (section 11.7).
export const Parameters = record(
  {
    engine: [1, optional(text(128))],
    kind: [2, optional(u16)],
    grammar: [3, optional(bytes(1, 2 ** 17))],
    bias_tokens: [4, optional(ascending(tokens(1, 1024)))],
    bias_values: [5, optional(array(uint(0, 200 * 2 ** 16), 1024))],
    repetition: [6, optional(uint(2 ** 14, 2 ** 18))],
    window: [7, optional(positive)],
    frequency: [8, optional(uint(0, 2 ** 18))],
    presence: [9, optional(uint(0, 2 ** 18))],
    min_p: [10, optional(uint(1, 2 ** 16))],
  },
  {
    check({ bias_tokens: ids, bias_values: values }, where) {
      if (ids?.length !== values?.length) throw invalid("S-PAR-1", `${where} needs one bias for each of bias_tokens`);
    },
  },
);

const Attach = record(
  {
    session: [1, bytes(16)],
    contract: [2, Contract],
    committed: [3, tokens(0, MAX_PROMPT)],
    credit: [4, u16],
    window: [5, uint(1, MAX_NODES)],
    width: [6, uint(1, 16)],
  },
  { check: ({ committed, contract }) => inVocabulary(committed, contract, "ATTACH.committed") },
);

const Propose = record(
  {
    position: [1, u32],
    base: [2, bytes(SHORT_DIGEST_BYTES)],
    tokens: [3, tokens(1, MAX_NODES)],
    parents: [4, optional(bytes(0, MAX_NODES))],
    scores: [5, optional(bytes(0, MAX_NODES))],
  },
  {
    check({ tokens: { length }, parents, scores }) {
      if ([parents, scores].some((each) => each && each.length !== length) || parents?.some((parent, i) => parent > i)) {
        throw invalid("R-8", `PROPOSE is not a tree of ${length} nodes`);
      }
    },
  },
);

const Advance = record({
  position: [1, u32],
  ref: [2, u32],
  tokens: [3, tokens(0, 256)],
  credit: [4, optional(u16)],
  window: [5, optional(uint(1, MAX_NODES))],
});

// By name: type, plane, whether it opens a channel, fields. Those without fields here are for other roles, and are
// refused unread. Messages of features that the tab does not offer are left out: they count as unknown (C-17).
export const MESSAGES = {
  HELLO: { type: 0x02, plane: "connection", fields: Hello },
  READY: { type: 0x04, plane: "connection", fields: record({ negotiated: [1, digest] }) },
  PING: { type: 0x06, plane: "connection", fields: record({ sequence: [1, u32] }) },
  PONG: { type: 0x08, plane: "connection", fields: record({ sequence: [1, u32] }) },
  GOODBYE: { type: 0x0a, plane: "connection", fields: record({ reason: [1, u16] }) },
  ERROR: { type: 0x0c, plane: "any", fields: Fault },
  STATUS_REQUEST: { type: 0x0e, plane: "connection", fields: record({}) },
  STATUS: { type: 0x10, plane: "connection", fields: record({ document: [1, text(2 ** 18)] }) },
  CAPACITY: { type: 0x11, plane: "connection", fields: Capacity },
  OPEN: { type: 0x20, plane: "session", opens: true },
  OPENED: { type: 0x22, plane: "session" },
  BLOCK: { type: 0x24, plane: "session" },
  END: { type: 0x26, plane: "session" },
  CLOSE: { type: 0x28, plane: "session" },
  RESUME: { type: 0x2a, plane: "session", opens: true },
  ATTACH: { type: 0x30, plane: "draft", opens: true, fields: Attach },
  ATTACHED: { type: 0x32, plane: "draft", fields: record({ model: [1, text(128)] }) },
  PROPOSE: { type: 0x34, plane: "draft", fields: Propose },
  ADVANCE: { type: 0x36, plane: "draft", fields: Advance },
  DETACH: { type: 0x38, plane: "draft", fields: record({ reason: [1, u16] }) },
  ASSIGN: { type: 0x40, plane: "verify", opens: true },
  ASSIGNED: { type: 0x42, plane: "verify" },
  VERIFY: { type: 0x44, plane: "verify" },
  VERDICT: { type: 0x46, plane: "verify" },
  RELEASE: { type: 0x48, plane: "verify" },
  ENLIST: { type: 0x50, plane: "commit", opens: true },
  ENLISTED: { type: 0x52, plane: "commit" },
  PREPARE: { type: 0x54, plane: "commit" },
  VOTE: { type: 0x56, plane: "commit" },
  COMMIT: { type: 0x58, plane: "commit" },
  DISMISS: { type: 0x5a, plane: "commit" },
  JOIN: { type: 0x70, plane: "join" },
  JOINED: { type: 0x72, plane: "join" },
};

export const NAME_OF_TYPE = new Map(Object.entries(MESSAGES).map(([name, { type }]) => [type, name]));
