// Parses a DER certificate with Node.js, and extracts the raw SubjectPublicKeyInfo (T-6, N-1). The raw bytes must be
// hashed, because importing and exporting a key may change its encoding.

import crypto from 'node:crypto';
import { worthless } from './refusal.mjs';

// [start of contents, end] of the element at `at`.
function element(der, at) {
  let length = der[at + 1];
  let start = at + 2;
  if (length & 0x80) {
    const size = length & 0x7f;
    length = der.readUIntBE(start, size);
    start += size;
  }
  return [start, start + length];
}

export function spkiOf(der) {
  let [at] = element(der, element(der, 0)[0]); // Certificate, tbsCertificate
  if (der[at] === 0xa0) [, at] = element(der, at); // version
  for (let field = 0; field < 5; field++) [, at] = element(der, at); // serial, algorithm, issuer, validity, subject
  return der.subarray(at, element(der, at)[1]);
}

// Returns an extension's value by its DER object identifier. Node.js exposes neither all values nor their presence.
function extension(der, id) {
  const [, end] = element(der, element(der, 0)[0]); // tbsCertificate
  const spki = spkiOf(der);
  let at = spki.byteOffset - der.byteOffset + spki.length;
  while (at < end && der[at] !== 0xa3) [, at] = element(der, at); // the two unique identifiers
  if (at >= end) return undefined;
  let [next, last] = element(der, element(der, at)[0]); // Extensions
  while (next < last) {
    const [one, after] = element(der, next);
    const [, behind] = element(der, one);
    if (der.subarray(one, behind).equals(id)) {
      const value = der[behind] === 0x01 ? element(der, behind)[1] : behind; // critical
      return der.subarray(...element(der, value));
    }
    next = after;
  }
  return undefined;
}

const BASIC_CONSTRAINTS = Buffer.from('0603551d13', 'hex');
const KEY_USAGE = Buffer.from('0603551d0f', 'hex');
const SIDES = ['1.3.6.1.5.5.7.3.1', '1.3.6.1.5.5.7.3.2']; // server and client authentication

/** Whether an X509Certificate is a valid node certificate (T-4). TLS checks this only partly, if at all. */
export function isOfNode(x509) {
  const usage = extension(x509.raw, KEY_USAGE);
  const signs = usage !== undefined && (usage[3] & 0x80) !== 0; // BIT STRING: tag, length, unused bits, bits
  const hasConstraints = extension(x509.raw, BASIC_CONSTRAINTS) !== undefined;
  return !x509.ca && hasConstraints && signs && SIDES.every((side) => x509.keyUsage?.includes(side));
}

/** The certificate of a TLS socket's peer. `getPeerX509Certificate` can return it only once. */
export function peerCertificate(socket) {
  const { raw } = socket.getPeerCertificate();
  return raw && new crypto.X509Certificate(raw);
}

export const isValid = (x509) => Date.parse(x509.validFrom) <= Date.now() && Date.now() < Date.parse(x509.validTo);

/** The name with which the node joined, where the reference CA records it. */
export const nameOf = (x509) => x509.subject?.match(/^OU=([\w.-]{1,48})$/m)?.[1] ?? 'nodejs';

/** Returns the VALUE of each URI `dsdp:KIND:VALUE` among the alternative names. Node.js quotes unusual ones. */
export function uriValues(x509, kind) {
  const pattern = new RegExp(`^URI:"?dsdp:${kind}:(.*)`);
  return (x509.subjectAltName ?? '').split(', ').flatMap((name) => name.match(pattern)?.[1] ?? []);
}

export function certificate(der) {
  let x509;
  try {
    x509 = new crypto.X509Certificate(der);
  } catch (error) {
    throw worthless('J-7', `no certificate: ${error.message}`);
  }
  if (!x509.raw.equals(der)) throw worthless('J-7', 'not one certificate in DER');
  return { x509, spki: spkiOf(der) };
}
