// Keeps a running node's certificate valid (J-12, J-16), and enforces the revocation list (J-13).

import crypto from 'node:crypto';
import { isValid, nameOf, spkiOf, uriValues } from './certificate.mjs';
import { statement, verifySignature } from './identity.mjs';
import { adoptCertificate, renewDirectly } from './membership.mjs';
import { membersOf, payloadOf, read } from './messages.mjs';
import { sha256 } from './prefix.mjs';
import { TYPES } from './tables.mjs';

const CHECK_INTERVAL_MS = 1000; // The wall clock can jump at any time.
const MAX_WINDOW_MS = 30 * 86400_000;
const BACKDATING_MS = 300_000; // The reference CA starts a certificate this long before it issues it.
const MAX_RETRY_MS = 60_000;
const ATTEMPTS_PER_WINDOW = 16;

export class Trust {
  constructor(node) {
    this.node = node;
    this.identity = node.identity;
    this.requestedAt = 0;
    this.stopping = new AbortController();
  }

  get certificate() {
    return new crypto.X509Certificate(this.identity.certificate);
  }

  /** The error that explains why peers refuse this node, if they do. */
  get refusal() {
    const problem = this.node.problems.get('revocation') ?? this.node.problems.get('certificate');
    return problem?.code === 'EXPIRING' ? undefined : problem;
  }

  get #list() {
    return this.identity.revoked && read(TYPES.REVOKED.type, Buffer.from(this.identity.revoked, 'base64')).fields;
  }

  start() {
    this.timer = setInterval(() => this.#renew(), CHECK_INTERVAL_MS);
  }

  stop() {
    clearInterval(this.timer);
    this.stopping.abort();
  }

  /** Whether the list names the certificate's key, its node (J-15) or its fleet (FL-5). */
  isRevoked(certificate) {
    const list = this.#list;
    if (!list) return false;
    const entries = [
      sha256(spkiOf(certificate.raw)),
      ...uriValues(certificate, 'client-of').map((id) => Buffer.from(id, 'hex')),
      ...uriValues(certificate, 'fleet').map((id) => sha256(`DSDP fleet v1\0${id}`)),
    ];
    return membersOf(list.nodes).some((listed) => entries.some((entry) => entry.equals(listed)));
  }

  opened(link) {
    this.requestedAt = 0; // This peer may hold the CA, so a renewal that is due need not wait.
    this.#enforce(link);
  }

  /** Sends the list if it is new on this link, and closes the link if its peer is revoked. */
  #enforce(link) {
    const list = this.#list;
    if (!list || !link.open || link.listNumber === list.number) return;
    link.listNumber = list.number;
    link.send('REVOKED', 0, list);
    if (this.isRevoked(link.certificate)) link.leave();
  }

  receive(link, name, fields) {
    if (name === 'RENEW') link.send('RENEWED', 0); // This node does not hold the CA.
    if (name === 'RENEWED' && fields.certificate && adoptCertificate(this.identity, fields.certificate)) this.node.save();
    if (name === 'REVOKED') this.#receiveList(fields);
  }

  #receiveList(list) {
    const { identity, node } = this;
    const number = Buffer.alloc(8);
    number.writeUInt32BE(list.number, 4);
    const signed = statement('dsdp-revoked/1', Buffer.concat([number, list.nodes]));
    if (!verifySignature(spkiOf(new crypto.X509Certificate(identity.authority).raw), signed, list.signature)) return;
    if (list.number > (this.#list?.number ?? 0)) {
      identity.revoked = payloadOf('REVOKED', list).toString('base64');
      node.save();
    }
    if (this.isRevoked(this.certificate)) {
      node.report('revocation', 'REVOKED', 'this node is revoked; run `dsdp revoke --undo`, or delete its identity and join again');
    } else node.problems.delete('revocation');
    for (const link of [...node.links]) this.#enforce(link);
  }

  // Asks the peers in the first half of the renewal window, and after that also the CA directly.
  async #renew() {
    const { certificate, node } = this;
    const expires = Date.parse(certificate.validTo);
    const lifetime = expires - Date.parse(certificate.validFrom);
    const window = Math.min(MAX_WINDOW_MS, (lifetime > BACKDATING_MS ? lifetime - BACKDATING_MS : lifetime) / 2);
    const remaining = isValid(certificate) ? expires - Date.now() : 0;
    if (remaining > window) {
      node.problems.delete('certificate');
      return;
    }
    if (Math.abs(Date.now() - this.requestedAt) < Math.min(MAX_RETRY_MS, window / ATTEMPTS_PER_WINDOW)) return;
    this.requestedAt = Date.now();
    for (const link of [...node.links].filter((each) => each.open && each.connection.has('RENEWAL'))) {
      link.send('RENEW', 0, { name: nameOf(certificate), public_key: spkiOf(certificate.raw) });
    }
    if (remaining > window / 2 || this.renewing) return;
    this.renewing = true;
    try {
      await renewDirectly(this.identity, node.dialer.addresses, this.stopping.signal);
      node.save();
    } catch (error) {
      if (this.certificate.raw.equals(certificate.raw)) node.report('certificate', error.code, error.message);
    } finally {
      this.renewing = false;
    }
  }
}
