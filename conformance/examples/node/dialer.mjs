// Keeps a link to each of the cluster's nodes, and learns their addresses from its peers' reports (PL-7).

import { isUsable, mergeAddresses } from './addresses.mjs';
import { dial } from './transport.mjs';

const FIRST_DELAY_MS = 50; // SEC-2
const MAX_DELAY_MS = 1000;
const MAX_LEARNED_DELAY_MS = 5000;
const QUIET_ATTEMPTS = 3;

export class Dialer {
  /** With `fixed`, it dials only those addresses. Otherwise it dials the ones in the node's identity. */
  constructor(node, fixed) {
    this.node = node;
    this.fixed = fixed;
    // By address: {address, attempts, leaderlessAttempts, peer: the id of the node last known to be there}
    this.targets = new Map();
  }

  get addresses() {
    return this.fixed ?? this.node.identity.peers;
  }

  /** Starts dialing any new addresses. */
  update() {
    for (const address of this.addresses) {
      if (this.targets.has(address)) continue;
      this.targets.set(address, { address, attempts: 0, leaderlessAttempts: 0 });
      this.#schedule(this.targets.get(address), 0);
    }
  }

  learn(link, { own = '', neighbours = [] }) {
    if (link.connection.certifiedRoles) return; // PL-3
    const { node } = this;
    const reported = [{ node_id: link.peer, address: own }, ...neighbours].filter(
      (entry) => !entry.node_id.equals(node.id) && isUsable(entry.address, link.socket.remoteAddress),
    );
    const known = node.identity.peers ?? [];
    const linked = known.filter((address) => [...node.links].some((other) => other.address === address));
    node.identity.peers = mergeAddresses(linked, reported.map((entry) => entry.address), known);
    if (node.identity.peers.some((address) => !known.includes(address))) node.save();
    if (this.fixed) return;
    this.update();
    for (const { address, node_id: peer } of reported) {
      if (this.targets.has(address)) this.targets.get(address).peer = peer;
    }
  }

  opened(link) {
    if (!link.address) return;
    this.node.problems.delete(link.address);
    if (!this.node.trust.refusal) Object.assign(this.targets.get(link.address), { attempts: 0, leaderlessAttempts: 0 });
  }

  lost(link) {
    if (link.address) this.#retry(this.targets.get(link.address), link.failure);
  }

  stop() {
    for (const { timer, socket } of this.targets.values()) {
      clearTimeout(timer);
      socket?.destroy();
    }
  }

  #schedule(target, delay) {
    target.timer = setTimeout(() => this.#dial(target), delay);
  }

  #retry(target, cause) {
    const { node } = this;
    if (node.stopped) return;
    const code = /^(REFUSED$|ERR_SSL_)|CERT|SIGNATURE/.test(cause?.code) ? 'REFUSED' : 'UNREACHABLE';
    // Learned addresses go stale, which matters only if no leader is left for longer than it takes to reconnect.
    target.leaderlessAttempts = node.leaders.length ? 0 : target.leaderlessAttempts + 1;
    const matters = this.fixed || code === 'REFUSED' || target.leaderlessAttempts > QUIET_ATTEMPTS;
    if (!matters) node.problems.delete(target.address);
    else if (cause && !node.trust.refusal) {
      node.report(target.address, code, `no link to ${target.address} (${cause.reason ?? (cause.message || cause.code)}); retrying`);
    }
    this.#schedule(target, Math.min(FIRST_DELAY_MS * 2 ** target.attempts++, this.fixed ? MAX_DELAY_MS : MAX_LEARNED_DELAY_MS));
  }

  #dial(target) {
    const { node } = this;
    const { address } = target;
    const linksToPeer = () => [...node.links].filter((link) => target.peer?.equals(link.peer));
    if (!this.addresses.includes(address)) {
      this.targets.delete(address);
      node.problems.delete(address);
    } else if (linksToPeer().some((link) => link.open)) {
      this.#retry(target); // C-14
    } else {
      target.socket = dial(address, node.identity, (error, socket, peer) => {
        target.socket = undefined;
        if (error) return this.#retry(target, error);
        target.peer = peer;
        // Two addresses of one node may answer at once, and the second link would end the first.
        if (!linksToPeer().some((link) => link.address)) return node.addLink(socket, 'dialer', peer, address);
        socket.destroy();
        return this.#retry(target);
      });
    }
  }
}
