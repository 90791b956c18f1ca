// The protocol state machine for one link of the browser drafter, without sockets or timers (SPEC.md, section 9).
// It validates each frame in the order of E-9, so that the drafter sees only legal messages. Times are in milliseconds.

import { equal, toHex } from "./draft-bytes.js";
import { decodeMap, encode } from "./draft-cbor.js";
import { invalid } from "./draft-fields.js";
import { FrameReader, encodeFrame } from "./draft-frames.js";
import { LIMITS, greaseFrame, helloOf, negotiate, readyDigest } from "./draft-hello.js";
import { Feature, MESSAGES, NAME_OF_TYPE, Role } from "./draft-messages.js";
import { Code, Refusal } from "./draft-refusal.js";

const HANDSHAKE_MS = 10000;
const HANDSHAKE_MAX_PAYLOAD = 2 ** 16;
const SILENT_HEARTBEATS = 4;
// Rate limit for frames that cause work without progress: the burst size, and the refill per second (C-11).
const [ALLOWANCE, REFILL_PER_SECOND] = [128, 16];

const unexpected = (clause, text, narrow = false) => new Refusal(Code.MESSAGE_UNEXPECTED, clause, text, { narrow });

export class Connection {
  ended = null; // human-readable reason why the link ended
  #id;
  #drafter;
  #write;
  #now;
  #dialer;
  #reader = new FrameReader(HANDSHAKE_MAX_PAYLOAD);
  #awaited = "HELLO"; // then "READY", then null
  #hello; // this side's HELLO payload
  #peer;
  #agreed;
  #digest;
  #highestChannel = 0;
  #began;
  #heard;
  #pings = 0;
  #pinged = null; // when the unanswered PING was sent
  #allowance = ALLOWANCE;
  #refilled;

  // id: this node's id in hex. drafter: owns the open channels. write(bytes) sends, and now() is a monotonic clock.
  // A tab normally dials and adopts the peer's cluster id. Given a cluster id in `acceptsFor`, this side accepts instead.
  constructor({ id, drafter, write, now, acceptsFor }) {
    this.#id = id;
    this.#drafter = drafter;
    this.#write = write;
    this.#now = now;
    this.#dialer = !acceptsFor;
    this.#began = this.#refilled = now();
    if (acceptsFor) this.#sayHello(acceptsFor);
  }

  get open() {
    return !this.#awaited && !this.ended;
  }

  // Consumes bytes from the peer, split at any point. No input from the peer makes it throw.
  receive(bytes) {
    if (bytes.length) this.#heard = this.#now();
    try {
      for (const frame of this.#reader.feed(bytes)) {
        if (this.ended) return;
        this.#frame(frame);
      }
    } catch (fault) {
      this.fail(fault);
    }
  }

  send(name, channel, fields) {
    this.#put(MESSAGES[name].type, channel, encode(MESSAGES[name].fields.write(fields)));
  }

  // The time at which `tick` must next be called.
  get deadline() {
    if (this.#awaited) return this.#began + HANDSHAKE_MS;
    const interval = this.#agreed.heartbeat_ms;
    if (this.#pinged === null) return this.#heard + interval;
    // A suspended tab sends its PING late, so it waits one more interval (H-3).
    return Math.max(this.#heard + SILENT_HEARTBEATS * interval, this.#pinged + interval);
  }

  tick() {
    const now = this.#now();
    if (now < this.deadline) return;
    if (this.#awaited) {
      this.fail(new Refusal(Code.HANDSHAKE_TIMEOUT, "C-5", `no ${this.#awaited} within ${HANDSHAKE_MS} ms`));
    } else if (this.#pinged !== null) {
      this.fail(new Refusal(Code.HEARTBEAT_TIMEOUT, "H-3", `nothing received for ${Math.round(now - this.#heard)} ms`));
    } else {
      this.#pinged = now;
      this.#pings = (this.#pings + 1) >>> 0;
      this.send("PING", 0, { sequence: this.#pings });
    }
  }

  leave() {
    if (this.open) this.send("GOODBYE", 0, { reason: 0 });
    this.ended ??= "this side left";
  }

  // Ends the link with ERROR. Any exception other than a Refusal is reported as an internal error (E-7).
  fail(fault) {
    const refusal = fault instanceof Refusal ? fault : new Refusal(Code.INTERNAL, "E-7", String(fault));
    this.send("ERROR", 0, refusal.fields);
    this.ended ??= `${refusal.message} (${refusal.clause})`;
  }

  #put(type, channel, payload) {
    if (!this.ended) this.#write(encodeFrame(type, channel, payload));
  }

  #frame({ type, channel, payload }) {
    const name = NAME_OF_TYPE.get(type);
    try {
      if (this.#awaited && name !== this.#awaited && name !== "ERROR") {
        throw unexpected("C-4", `${name ?? `message type ${type}`} instead of ${this.#awaited}`);
      }
      const item = decodeMap(payload);
      // The frame was in flight when its channel closed (CH-4).
      if (this.#isClosed(channel) && !MESSAGES[name]?.opens) return;
      if (name) this.#message(name, channel, item, payload);
      else if (type % 2) this.#charge();
      else throw new Refusal(Code.MESSAGE_UNKNOWN, "R-1", `the message type ${type} is even and unknown here`);
    } catch (fault) {
      if (!(fault instanceof Refusal)) throw fault;
      fault.messageType = type;
      const ofSession = this.#drafter.has(channel) || MESSAGES[name]?.opens;
      if (!fault.narrow || !ofSession) throw fault;
      this.#charge();
      this.#drafter.drop(channel, fault.message);
      this.send("ERROR", channel, fault.fields);
    }
  }

  // This side opens no channels, so every closed channel has the peer's parity.
  #isClosed(channel) {
    return channel > 0 && channel <= this.#highestChannel && this.#isPeers(channel) && !this.#drafter.has(channel);
  }

  #isPeers(channel) {
    return channel % 2 === (this.#dialer ? 0 : 1);
  }

  #message(name, channel, item, payload) {
    const { plane, opens, fields } = MESSAGES[name];
    if (plane === "join") throw unexpected("J-2", `${name} belongs to dsdp-join/1 connections`);
    if (plane !== "any" && (plane === "connection") !== (channel === 0)) {
      throw unexpected("CH-3", `${name} (${plane} plane) on channel ${channel}`);
    }
    if (opens) this.#useNumber(channel);
    const message = fields?.read(item, name);
    if (channel === 0) this.#ofConnection(name, message, payload);
    else if (opens) this.#opening(name, channel, message);
    else if (!this.#drafter.has(channel)) throw unexpected("CH-4", `${name} on channel ${channel}, which was never opened`);
    else if (name === "ADVANCE") this.#drafter.advance(channel, message);
    else if (name === "DETACH" || name === "ERROR") this.#drafter.drop(channel, message.text);
    else throw unexpected("CH-6", `${name} is not for a drafter`, true);
  }

  #useNumber(channel) {
    if (!this.#isPeers(channel)) {
      throw new Refusal(Code.CHANNEL_MISUSED, "CH-1", `channel ${channel}: the dialer opens odd numbers, the acceptor even ones`);
    }
    if (channel <= this.#highestChannel) {
      throw new Refusal(Code.CHANNEL_MISUSED, "CH-2", `channel ${channel} opened after ${this.#highestChannel}`);
    }
    this.#highestChannel = channel;
  }

  #opening(name, channel, attach) {
    const { features } = this.#agreed;
    if (name !== "ATTACH") throw new Refusal(Code.ROLE_UNSUPPORTED, "C-9", `${name}, but this node only drafts`);
    if (!this.#peer.roles.includes(Role.LEADER)) {
      throw new Refusal(Code.ROLE_UNSUPPORTED, "C-9", "ATTACH, but its sender did not declare the role leader");
    }
    if (this.#drafter.sessionCount >= LIMITS.max_channels) {
      throw new Refusal(Code.OVERLOADED, "CH-5", `${LIMITS.max_channels} channels are open, more are not accepted`);
    }
    if (attach.contract.parameters && !features.includes(Feature.PARAMETERS)) {
      throw invalid("C-10", "ATTACH.contract.parameters needs the feature PARAMETERS, which was not negotiated");
    }
    this.#drafter.attach(channel, attach, features, (reply, fields) => this.send(reply, channel, fields));
  }

  #ofConnection(name, message, payload) {
    switch (name) {
      case "HELLO":
      case "READY":
        if (name !== this.#awaited) throw unexpected("C-2", `a second ${name}`);
        if (name === "HELLO") this.#meet(message, payload);
        else this.#agree(message);
        break;
      case "PING":
        this.#charge();
        this.send("PONG", 0, message);
        break;
      case "PONG":
        if (this.#pinged === null || message.sequence !== this.#pings) {
          throw unexpected("H-2", `PONG ${message.sequence} answers no PING of this side`);
        }
        this.#pinged = null;
        break;
      case "STATUS_REQUEST":
        this.#charge();
        this.send("STATUS", 0, { document: JSON.stringify(this.#drafter.figures) });
        break;
      case "STATUS":
        throw unexpected("C-12", "STATUS without STATUS_REQUEST");
      case "CAPACITY":
        this.#charge();
        break;
      case "GOODBYE":
        this.ended = "the node left";
        break;
      case "ERROR":
        this.ended = `the node reports: ${message.text} (${message.clause})`;
    }
  }

  #sayHello(cluster) {
    this.#hello = helloOf(this.#id, this.#drafter.model, cluster);
    this.#put(MESSAGES.HELLO.type, 0, this.#hello);
  }

  #meet(hello, payload) {
    if (toHex(hello.node_id) === this.#id) throw new Refusal(Code.IDENTITY_MISMATCH, "C-5", "the peer has this node's own id");
    this.#agreed = negotiate(hello);
    this.#peer = hello;
    this.#awaited = "READY";
    if (this.#dialer) {
      this.#sayHello(hello.cluster);
      this.#digest = readyDigest(payload, this.#hello, this.#agreed);
      this.send("READY", 0, { negotiated: this.#digest });
    } else {
      this.#digest = readyDigest(this.#hello, payload, this.#agreed);
    }
  }

  #agree({ negotiated }) {
    if (!equal(negotiated, this.#digest)) {
      throw new Refusal(Code.NEGOTIATION_MISMATCH, "C-6", "the negotiation digests differ: a HELLO was modified in transit");
    }
    if (!this.#dialer) this.send("READY", 0, { negotiated });
    this.#awaited = null;
    this.#reader.maxPayload = LIMITS.max_payload;
    const { type, payload } = greaseFrame();
    this.#put(type, 0, payload);
  }

  #charge() {
    const now = this.#now();
    this.#allowance = Math.min(ALLOWANCE, this.#allowance + ((now - this.#refilled) / 1000) * REFILL_PER_SECOND) - 1;
    this.#refilled = now;
    if (this.#allowance < 0) {
      const text = `more than ${ALLOWANCE} PING, unknown, status or faulty frames, beyond ${REFILL_PER_SECOND} a second`;
      throw new Refusal(Code.FLOODED, "C-11", text);
    }
  }
}
