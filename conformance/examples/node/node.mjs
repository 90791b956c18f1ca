// A live node: an identity, its links, and the roles that it has.

import crypto from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { spkiOf } from './certificate.mjs';
import { Client } from './client.mjs';
import { Drafter } from './drafter.mjs';
import { Leader } from './leader.mjs';
import { Link } from './link.mjs';
import { EXTENSIONS, choice } from './options.mjs';
import { sha256 } from './prefix.mjs';
import { FEATURES, ROLES, VERSION } from './registry.mjs';
import { Stage } from './stage.mjs';
import { asDraftModel, model } from './tm1.mjs';
import { dial, listen } from './transport.mjs';
import { Verifier } from './verifier.mjs';
import { VoterRole } from './voter.mjs';

const REDIAL_MS = [50, 100, 200, 400, 800, 1000]; // SEC-2
const LIMITS = {
  max_payload: choice('max_payload', 1048576, 65536, 2000000),
  max_channels: choice('max_channels', 1024, 40, 65535),
};
const HEARTBEAT_MS = choice('heartbeat_ms', 2500, 1500, 600000);
const MAX_CONTEXT = choice('max_context', 16384, 1000, 2 ** 32 - 1);
const MAX_NODES = choice('verifier max_nodes', 128, 0, 1, 7, 255);
const AGENT = choice('agent', 'dsdp-node-example/0.1', '');
const OFFERED_FEATURES = ['TREES', 'SCORES', 'ORIGINS'].filter((name) => choice(name, true, false));
if (EXTENSIONS.layers) OFFERED_FEATURES.push('LAYERS');

const idOf = (pem) => sha256(spkiOf(new crypto.X509Certificate(pem).raw)); // N-1

export class Node {
  /** Models are TM-1, except for `draftModel`. `openOnLink(link, target)` returns an OPEN to send to each new leader. */
  constructor({ roles, identity, peers, config = {} }, { draftModel, openOnLink, onError = () => {} } = {}) {
    this.onError = onError;
    this.failures = new Map(); // the last reported failure of each address
    this.identity = identity;
    this.id = idOf(identity.certificate);
    this.cluster = idOf(identity.authority).subarray(0, 16); // T-3
    this.instance = crypto.randomBytes(8);
    this.roleNames = roles;
    this.peers = peers;
    this.config = config;
    this.links = new Set();
    this.timers = new Set();
    this.answered = new Map(); // the last peer seen at each address
    const target = model(config.target ?? 'tm-1:v=4096,s=7');
    const draft = model(config.draft ?? `${target.name},a=52429,d=1`);
    const maxContext = config.max_context ?? MAX_CONTEXT;
    this.roles = {};
    if (roles.includes('verifier')) this.roles.verifier = new Verifier({ target, maxNodes: config.max_nodes ?? MAX_NODES, maxContext });
    if (roles.includes('voter')) this.roles.voter = new VoterRole(this, config.store);
    if (roles.includes('leader')) this.roles.leader = new Leader(this);
    if (roles.includes('client')) this.roles.client = new Client(this, (link) => openOnLink?.(link, target));
    if (roles.includes('drafter')) this.roles.drafter = new Drafter(draftModel ?? asDraftModel(draft, maxContext), onError);
    if (roles.includes('stage')) this.roles.stage = new Stage({ target, maxContext });
  }

  hello() {
    return {
      version_min: VERSION,
      version_max: VERSION,
      node_id: this.id,
      instance: this.instance,
      roles: this.roleNames.map((name) => ROLES[name]).sort((a, b) => a - b),
      cluster: this.cluster,
      features: OFFERED_FEATURES.map((name) => FEATURES[name]),
      limits: { ...LIMITS, heartbeat_ms: this.config.heartbeat_ms ?? HEARTBEAT_MS },
      models: Object.values(this.roles).flatMap((role) => role.modelOffer?.() ?? []),
      nonce: crypto.randomBytes(16),
      agent: AGENT,
    };
  }

  makePlane(channel, link) {
    return this.roles[channel.roles.out].makePlane(channel, link);
  }

  status() {
    const peers = [...this.links].filter((link) => link.open).map((link) => link.peerName);
    return JSON.stringify({ roles: this.roleNames, peers });
  }

  // C-14: keep only one of two links between the same nodes.
  opened(link) {
    this.failures.delete(link.address);
    const { instance } = link.connection.hello.in.fields;
    for (const other of this.links) {
      const same = other !== link && other.open && other.peer.equals(link.peer);
      if (!same || !other.connection.hello.in.fields.instance.equals(instance)) continue;
      const lower = Buffer.compare(this.id, link.peer) < 0 ? 'dialer' : 'acceptor';
      const stays = other.side === link.side ? link : [link, other].find((one) => one.side === lower);
      (stays === link ? other : link).leave();
      if (stays !== link) return;
    }
    for (const role of Object.values(this.roles)) role.opened?.(link);
  }

  lost(link) {
    this.links.delete(link);
    for (const role of Object.values(this.roles)) role.lost?.(link);
    if (link.address) this.#redial(link.address, link.failure);
  }

  #take(socket, side, peer, address) {
    const link = new Link(socket, side, this, peer);
    link.address = address;
    this.links.add(link);
  }

  #redial(address, failure) {
    if (this.stopped) return;
    if (failure && failure !== this.failures.get(address)) {
      this.failures.set(address, failure);
      this.onError(new Error(`no link to ${address} (${failure}); retrying`));
    }
    const tries = (this.tries ??= new Map());
    const count = tries.get(address) ?? 0;
    tries.set(address, count + 1);
    const timer = setTimeout(() => {
      this.timers.delete(timer);
      this.#dial(address);
    }, REDIAL_MS[Math.min(count, REDIAL_MS.length - 1)]);
    this.timers.add(timer);
  }

  #dial(address) {
    const known = this.answered.get(address);
    if ([...this.links].some((link) => link.open && link.peerName === known)) return this.#redial(address); // C-14
    return dial(address, this.identity, (error, socket, peer) => {
      if (this.stopped) return socket?.destroy();
      if (error) return this.#redial(address, error.code ?? error.message);
      this.answered.set(address, peer.toString('hex'));
      return this.#take(socket, 'dialer', peer, address);
    });
  }

  async start(listening) {
    if (listening) {
      this.server = await listen(this.identity, (socket, peer) => {
        if (this.stopped) socket.destroy();
        else this.#take(socket, 'acceptor', peer);
      });
    }
    for (const address of this.peers) this.#dial(address);
    this.roles.voter?.start();
    return this.server ? `127.0.0.1:${this.server.address().port}` : undefined;
  }

  /** Shuts down, waiting up to `waitMs` for the client's open sessions. */
  async stop(waitMs = 0) {
    const end = Date.now() + waitMs;
    while (this.roles.client?.busy && Date.now() < end) await sleep(10);
    this.stopped = true;
    for (const timer of this.timers) clearTimeout(timer);
    for (const role of ['voter', 'leader', 'client']) this.roles[role]?.stop();
    for (const link of [...this.links]) link.leave();
    this.server?.close();
    return { sessions: this.roles.client?.outcomes() };
  }
}
