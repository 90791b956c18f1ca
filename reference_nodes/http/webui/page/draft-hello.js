// The link handshake: builds the browser's HELLO and negotiates with the peer's (SPEC.md, C-6 to C-8, R-10).

import { fromHex } from "./draft-bytes.js";
import { encode } from "./draft-cbor.js";
import { sha256 } from "./draft-digest.js";
import { Feature, MESSAGES, Outcome, Role } from "./draft-messages.js";
import { Code, Refusal } from "./draft-refusal.js";

const VERSION = 1;
// A guest has one response at a time, so this is far more channels than a leader needs.
export const LIMITS = { max_payload: 2 ** 20, max_channels: 32, heartbeat_ms: 2500 };
const GREASE_FEATURES = [0x0a0b, 0x1a1b, 0x2a2b, 0x3a3b, 0x4a4b, 0x5a5b, 0x6a6b, 0x7a7b];
const GREASE_KEYS = [33, 35, 37, 39];
const GREASE_TYPES = Array.from({ length: 16 }, (_, i) => 0xe1 + 2 * i);

const random = (size) => crypto.getRandomValues(new Uint8Array(size));
const oneOf = (choices) => choices[random(1)[0] % choices.length];
const instance = random(8);

// Returns the HELLO payload for node `id` (hex), which drafts with `model` in `cluster` (bytes).
export function helloOf(id, model, cluster) {
  const offer = {
    role: Role.DRAFTER,
    name: model.name,
    vocabulary_size: model.vocabulary.size,
    vocabulary_digest: fromHex(model.vocabulary.digest),
    max_context: model.positions,
  };
  const item = MESSAGES.HELLO.fields.write({
    version_min: VERSION,
    version_max: VERSION,
    node_id: fromHex(id),
    instance,
    roles: [Role.DRAFTER],
    cluster,
    features: [...Object.values(Feature), oneOf(GREASE_FEATURES)],
    limits: LIMITS,
    models: [offer],
    nonce: random(16),
    agent: "dsdp-page",
  });
  return encode(item.set(oneOf(GREASE_KEYS), random(4)));
}

export const greaseFrame = () => ({ type: oneOf(GREASE_TYPES), payload: encode(new Map([[oneOf(GREASE_KEYS), random(4)]])) });

// Negotiates {version, features, heartbeat_ms} with the sender of `hello`. Throws a Refusal if it is incompatible.
export function negotiate(hello) {
  const unsupported = (clause, text) => new Refusal(Code.VERSION_UNSUPPORTED, clause, text);
  if (hello.version_min > VERSION) {
    throw unsupported("C-7", `you speak versions ${hello.version_min} to ${hello.version_max}, this node speaks ${VERSION}`);
  }
  for (const [list, known] of [["features", Feature], ["roles", Role]]) {
    const unknown = hello[list].find((number) => number % 2 === 0 && !Object.values(known).includes(number));
    if (unknown !== undefined) throw unsupported("R-1", `HELLO.${list} has ${unknown}, which is even and unknown here`);
  }
  return {
    version: VERSION,
    features: Object.values(Feature).filter((feature) => hello.features.includes(feature)),
    heartbeat_ms: Math.min(LIMITS.heartbeat_ms, hello.limits.heartbeat_ms),
  };
}

// Returns the READY digest, computed from both HELLO payloads and the negotiated values.
export const readyDigest = (acceptor, dialer, agreed) => sha256(acceptor, dialer, encode(Outcome.write(agreed)));
