// One live link: wraps the state machine of connection.mjs with TLS, framing, heartbeats, GREASE and error replies.

import crypto from 'node:crypto';
import { peerCertificate, uriValues } from './certificate.mjs';
import { Connection } from './connection.mjs';
import * as cbor from './cbor.mjs';
import { Splitter, frame } from './frames.mjs';
import { toMap } from './messages.mjs';
import { Refusal, refuse } from './refusal.mjs';
import { ERRORS, GREASE_FEATURES, GREASE_KEYS, VERSION } from './registry.mjs';
import { TYPES } from './tables.mjs';

const HANDSHAKE_MS = 10000; // C-5
const FLOOD = { burst: 128, perSecond: 16 }; // C-11
const pick = (list) => list[crypto.randomInt(list.length)];
const MEMBERSHIP = new Set(['RENEW', 'RENEWED', 'REVOKED', 'PEER_REPORT']);
// These are no refusals: the next attempt can succeed, as after this machine has slept.
const TRANSIENT_ERRORS = new Set([ERRORS.HEARTBEAT_TIMEOUT, ERRORS.HANDSHAKE_TIMEOUT, ERRORS.SHUTTING_DOWN]);
const USELESS = new Set(['PING', 'STATUS_REQUEST', ...MEMBERSHIP]);

function cut(text, bytes) {
  let short = text;
  while (Buffer.byteLength(short) > bytes) short = short.slice(0, -1);
  return short;
}

export class Link {
  /** node: {id, hello(), cluster, makePlane(channel, link), opened(link), receive(link, name, fields), lost(link), status()}. */
  constructor(socket, side, node, peer) {
    this.socket = socket;
    this.side = side;
    this.node = node;
    this.peer = peer;
    this.peerName = peer.toString('hex');
    this.splitter = new Splitter();
    this.connection = new Connection(side, node.id, peer, (channel) => this.pending ?? node.makePlane(channel, this));
    this.connection.cluster = node.cluster;
    this.connection.versions = [VERSION, VERSION];
    this.connection.link = this;
    this.certificate = peerCertificate(socket);
    const roles = uriValues(this.certificate, 'role');
    if (roles.length) this.connection.certifiedRoles = roles; // RC-1
    this.after = [];
    this.tokens = FLOOD.burst;
    this.heard = this.pinged = this.filled = performance.now();
    this.sequence = 0;
    socket.on('data', (bytes) => this.#data(bytes));
    socket.on('error', (error) => {
      this.failure ??= error;
      this.#gone();
    });
    socket.on('end', () => this.#gone());
    socket.on('close', () => this.#gone());
    this.timer = setTimeout(() => this.#late(), HANDSHAKE_MS);
    if (side === 'acceptor') this.#greet(); // C-3
  }

  get open() {
    return this.connection.open;
  }

  #greet() {
    const fields = this.node.hello();
    const grease = pick(GREASE_FEATURES);
    fields.features = [...fields.features, grease].sort((a, b) => a - b);
    const map = toMap('HELLO', fields);
    map.set(pick(GREASE_KEYS), pick([crypto.randomInt(1000), 'grease', [1, []], new Map([[1, 0]])]));
    this.#write('HELLO', 0, fields, cbor.encode(map));
  }

  #write(name, number, fields, payload = cbor.encode(toMap(name, fields))) {
    if (this.socket.destroyed || this.ended) return undefined;
    this.socket.write(frame(TYPES[name].type, number, payload));
    return this.connection.sent(name, number, fields, payload);
  }

  /** Sends a message, unless its channel is closed (CH-8). */
  send(name, channel, fields = {}) {
    if (this.connection.closed || channel === undefined || channel.state === 'closed') return undefined;
    return this.#write(name, channel.number ?? channel, fields);
  }

  /** Whether this side has as many channels open as the peer allows (CH-5). */
  get isFull() {
    const open = [...this.connection.channels.values()].filter((c) => c.by === 'out').length;
    return open >= this.connection.hello.in.fields.limits.max_channels;
  }

  /** Opens a channel that `plane` will handle. */
  openChannel(name, fields, plane) {
    const payload = cbor.encode(toMap(name, fields));
    if (payload.length > this.connection.hello.in.fields.limits.max_payload) return null; // L-11
    if (this.isFull) return null;
    this.pending = plane;
    plane.link = this;
    const channel = this.#write(name, this.connection.nextChannel(), fields, payload);
    this.pending = null;
    plane.slot = channel;
    return channel ?? null;
  }

  fits(name, fields) {
    return cbor.encode(toMap(name, fields)).length <= this.connection.hello.in.fields.limits.max_payload;
  }

  /** Sends ERROR with the smallest possible scope (E-1 to E-3). */
  refuse(refusal, channel) {
    if (this.connection.closed) return;
    const { code, clause, text, type } = refusal;
    const number = typeof code === 'number' ? code : ERRORS[code];
    const fields = { code: number ?? ERRORS.INTERNAL, clause: cut(clause ?? '', 32), text: cut(text ?? '', 512) };
    if (type !== undefined) fields.message_type = type;
    this.#write('ERROR', channel, fields);
    if (channel) return;
    this.failure = new Error(`${code} (${clause})`);
    this.end();
  }

  /** Runs `action` after the current frame has been handled. */
  later(action) {
    this.after.push(action);
  }

  #data(bytes) {
    this.heard = performance.now();
    this.splitter.push(bytes);
    try {
      while (!this.connection.closed) {
        const next = this.splitter.next(this.connection.limit);
        if (!next) return;
        this.#frame(next);
      }
    } catch (error) {
      if (!(error instanceof Refusal)) process.stderr.write(`${error.stack}\n`);
      this.refuse(error instanceof Refusal ? error : refuse('INTERNAL', 'E-7', 'a defect of this node'), 0);
    }
  }

  #frame(next) {
    let taken;
    try {
      taken = this.connection.receive(next);
    } catch (refusal) {
      this.after = [];
      if (!(refusal instanceof Refusal) || !refusal.channel) throw refusal;
      this.#useless(); // C-11: a frame that causes a session error counts as useless
      this.refuse(refusal, refusal.channel);
      return;
    }
    const { name, fields, fate } = taken;
    if (fate === 'ignored' || USELESS.has(name)) this.#useless();
    if (name === 'HELLO' && this.side === 'dialer') {
      this.#greet();
      this.#write('READY', 0, { negotiated: this.connection.agreed.negotiated });
    }
    if (name === 'ERROR' && !next.channel) {
      const [verb, code] = TRANSIENT_ERRORS.has(fields.code) ? ['closed', 'UNREACHABLE'] : ['refused', 'REFUSED'];
      this.failure = Object.assign(new Error(`${verb}: ${JSON.stringify(fields.text)}`), { code });
    }
    if (MEMBERSHIP.has(name)) this.node.receive(this, name, fields);
    if (name === 'READY') this.#ready();
    if (name === 'PING') this.#write('PONG', 0, fields);
    if (name === 'STATUS_REQUEST') this.#write('STATUS', 0, { document: this.node.status() });
    if (this.connection.closed) return this.end();
    const { after } = this;
    this.after = [];
    for (const action of after) action();
    return undefined;
  }

  #ready() {
    const { connection } = this;
    if (this.side === 'acceptor') this.#write('READY', 0, { negotiated: connection.agreed.negotiated });
    clearTimeout(this.timer);
    this.#grease();
    this.interval = connection.agreed.heartbeat_ms;
    this.timer = setInterval(() => this.#beat(), Math.max(this.interval / 4, 10));
    this.node.opened(this);
  }

  #grease() {
    if (!this.open) return;
    const type = 0xe1 + 2 * crypto.randomInt(16);
    this.socket.write(frame(type, 0, cbor.encode(new Map([[crypto.randomInt(100), 'grease']]))));
  }

  #useless() {
    const now = performance.now();
    this.tokens = Math.min(FLOOD.burst, this.tokens + ((now - this.filled) / 1000) * FLOOD.perSecond);
    this.filled = now;
    this.tokens -= 1;
    if (this.tokens < 0) throw refuse('FLOODED', 'C-11', 'too many frames that are of no use');
  }

  // H-1, H-3. Runs in a later event loop turn, so that data that has already arrived is processed first. Even if this
  // process was paused, the peer gets a PING and one interval to answer before it times out.
  #beat() {
    const silent = performance.now() - this.heard;
    if (silent < this.interval) return;
    setImmediate(() => {
      const still = performance.now() - this.heard;
      if (this.connection.closed || still < this.interval) return;
      if (!this.connection.pings.size) {
        this.#write('PING', 0, { sequence: this.sequence });
        this.sequence = (this.sequence + 1) % 2 ** 32;
        this.pinged = performance.now();
      } else if (still >= 4 * this.interval && performance.now() - this.pinged >= this.interval) {
        this.refuse(refuse('HEARTBEAT_TIMEOUT', 'H-3', `${Math.round(still)} ms of silence`), 0);
      }
    });
  }

  #late() {
    this.refuse(refuse('HANDSHAKE_TIMEOUT', 'C-5', `not open after ${HANDSHAKE_MS} ms`), 0);
  }

  /** Closes the connection gracefully (C-13). */
  leave() {
    if (this.connection.open) this.#write('GOODBYE', 0, { reason: 0 });
    this.end();
  }

  // Lingers so that the last bytes can reach the peer (E-6).
  end() {
    this.ended = true;
    this.socket.end();
    setTimeout(() => this.socket.destroy(), 1000).unref();
    this.#gone();
  }

  #gone() {
    if (this.lost) return;
    this.lost = true;
    if (!this.connection.ready.in) this.failure ??= new Error('closed during the handshake');
    clearTimeout(this.timer);
    clearInterval(this.timer);
    this.connection.lose();
    this.socket.end();
    setTimeout(() => this.socket.destroy(), 1000).unref();
    this.node.lost(this);
  }
}
