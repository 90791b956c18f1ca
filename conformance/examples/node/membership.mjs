// Joins a cluster with a token, stores the identity, and gets new certificates for it (SPEC.md section 5).

import crypto from 'node:crypto';
import { once, setMaxListeners } from 'node:events';
import fs from 'node:fs/promises';
import path from 'node:path';
import { addAbortSignal } from 'node:stream';
import { mergeAddresses, parseAddress } from './addresses.mjs';
import { isValid, nameOf, spkiOf, uriValues } from './certificate.mjs';
import { Splitter } from './frames.mjs';
import { statement } from './identity.mjs';
import { checkJoined, readToken } from './join.mjs';
import { read, write } from './messages.mjs';
import { sha256 } from './prefix.mjs';
import { TYPES } from './tables.mjs';
import { connect } from './transport.mjs';

const ALPN = 'dsdp-join/1';
const JOIN_TIMEOUT_MS = 10000;
const MAX_PAYLOAD = 32768; // J-10

export async function join({ directory, token: text, name = 'nodejs', signal }) {
  const file = path.resolve(directory, 'identity.json');
  const token = text ? readToken(text) : undefined;
  const stored = await load(file);
  if (!stored && !token) throw new Error(`${file} does not exist; pass a join token`);
  if (stored && token && !token.authority.equals(pinsOf(stored).authority)) {
    throw new Error(`${file} belongs to another cluster than the token; use another directory`);
  }
  const identity = Object.defineProperty({ ...stored, file }, 'token', { value: token }); // Not enumerable: it is a secret.
  // Programs are often restarted with the token that they have already spent.
  if (token && token.secret_id.toString('hex') !== identity.token_id) {
    try {
      await enroll(identity, name, signal);
    } catch (cause) {
      if (!stored || signal?.aborted) throw cause;
      identity.joinError = new Error(`using the stored identity: ${cause.message}`, { cause });
    }
  }
  if (stored && !isValid(new crypto.X509Certificate(identity.certificate))) {
    await renewDirectly(identity, [], signal).catch((error) => {
      throw Object.assign(error, { cause: identity.joinError?.cause });
    });
  }
  if (identity.certificate !== stored?.certificate) await save(identity);
  return identity;
}

/** Joins with the identity's token. A stored key is reused, so that the node keeps its id (J-9). */
async function enroll(identity, name, signal) {
  const { file, token } = identity;
  // A token works once, so find out first whether the result can be stored.
  await fs.mkdir(path.dirname(file), { recursive: true, mode: 0o700 });
  await fs.access(path.dirname(file), fs.constants.W_OK);
  identity.key ??= crypto.generateKeyPairSync('ec', { namedCurve: 'P-256' }).privateKey.export({ type: 'pkcs8', format: 'pem' });
  const failures = [];
  for (const address of token.addresses) {
    const joined = await requestCertificate(address, token, identity.key, { name }, signal).catch((error) => {
      signal?.throwIfAborted();
      failures.push(`${address}: ${error.message}`);
    });
    if (!joined) continue;
    const withHost = (each) => (each.startsWith(':') ? address.replace(/:\d+$/, () => each) : each);
    const addresses = joined.addresses?.split(' ').map(withHost) ?? token.addresses; // J-17
    identity.peers = mergeAddresses(addresses.filter(parseAddress), identity.peers ?? []);
    identity.certificate = new crypto.X509Certificate(joined.certificate).toString();
    identity.authority = new crypto.X509Certificate(joined.authority).toString();
    identity.token_id = token.secret_id.toString('hex');
    return;
  }
  throw new Error(`cannot join (${failures.join('; ')}); check the network, or use a new token`);
}

/** What J-3 and J-7 compare a response with. */
function pinsOf(identity) {
  const authority = sha256(spkiOf(new crypto.X509Certificate(identity.authority).raw));
  return { authority, cluster: authority.subarray(0, 16) };
}

/** Replaces the certificate if the new one (DER) is genuine and an improvement. Returns whether it did. */
export function adoptCertificate(identity, der) {
  const old = new crypto.X509Certificate(identity.certificate);
  const pins = pinsOf(identity);
  const authority = new crypto.X509Certificate(identity.authority).raw;
  try {
    checkJoined({ ...pins, spki: spkiOf(old.raw) }, { certificate: der, authority, cluster: pins.cluster });
  } catch {
    return false;
  }
  const next = new crypto.X509Certificate(der);
  if (!isValid(next) || (isValid(old) && Date.parse(next.validTo) <= Date.parse(old.validTo))) return false;
  identity.certificate = next.toString();
  return true;
}

/** Renews without a link (J-16), or with a fleet's token (FL-2). Any known address could be the CA's. */
export async function renewDirectly(identity, addresses, signal) {
  const old = new crypto.X509Certificate(identity.certificate);
  const fleetToken = uriValues(old, 'fleet').length ? identity.token : undefined;
  const token = fleetToken ?? { ...pinsOf(identity), secret_id: Buffer.alloc(8), secret: Buffer.alloc(16), addresses: [] };
  const fields = { name: nameOf(old), certificate: fleetToken ? undefined : old.raw };
  const finished = new AbortController();
  const cancel = () => finished.abort();
  setMaxListeners(0, finished.signal);
  signal?.throwIfAborted();
  signal?.addEventListener('abort', cancel);
  const ask = (address) => requestCertificate(address, token, identity.key, fields, finished.signal);
  let reason = 'the new one is no better; check the clocks';
  try {
    const joined = await Promise.any(mergeAddresses(token.addresses, addresses, identity.peers ?? []).map(ask));
    if (adoptCertificate(identity, joined.certificate)) return;
  } catch ({ errors }) {
    signal?.throwIfAborted();
    reason = errors.find(({ code }) => code === 'REFUSED')?.message ?? "the cluster's first machine cannot be reached";
  } finally {
    signal?.removeEventListener('abort', cancel);
    cancel();
  }
  const [code, state] = isValid(old) ? ['EXPIRING', 'expires soon'] : ['EXPIRED', 'has expired or is not valid yet'];
  const message = `the certificate (until ${old.validTo}) ${state}, and renewal failed (${reason}); fix that, or pass a join token`;
  throw Object.assign(new Error(message), { code });
}

let lastSave = Promise.resolve();

/** Replaces the identity's file atomically, if it has one. Writes happen in the order of the calls. */
export async function save({ file, certificate, key, authority, peers, token_id, revoked }) {
  if (!file) return;
  const text = JSON.stringify({ certificate, key, authority, peers, token_id, revoked });
  const temporary = `${file}.${crypto.randomUUID()}`;
  const replace = async () => {
    try {
      await fs.writeFile(temporary, text, { mode: 0o600, flush: true });
      await fs.rename(temporary, file);
    } finally {
      await fs.rm(temporary, { force: true });
    }
  };
  lastSave = lastSave.then(replace, replace);
  await lastSave;
}

async function load(file) {
  try {
    const identity = JSON.parse(await fs.readFile(file, 'utf8'));
    if (![identity.certificate, identity.key, identity.authority].every(Boolean)) throw new Error('a field is missing');
    if (identity.revoked) read(TYPES.REVOKED.type, Buffer.from(identity.revoked, 'base64'));
    return identity;
  } catch (error) {
    if (error.code === 'ENOENT') return undefined;
    // The parser's message could quote the private key.
    throw new Error(`cannot read ${file} (${error.syscall ? error.code : 'it is damaged'}); fix it, or delete it and join again`);
  }
}

async function requestCertificate(address, token, key, fields, signal) {
  // The token pins the server's key, which replaces the usual certificate check (J-3).
  const options = { minVersion: 'TLSv1.3', ALPNProtocols: [ALPN], rejectUnauthorized: false };
  const socket = connect(address, options);
  if (signal) addAbortSignal(signal, socket);
  const timer = setTimeout(() => socket.destroy(new Error('timed out')), JOIN_TIMEOUT_MS);
  try {
    await once(socket, 'secureConnect');
    const serverKey = spkiOf(socket.getPeerX509Certificate().raw);
    if (socket.alpnProtocol !== ALPN || !sha256(serverKey).equals(token.authority)) {
      throw new Error("the server is not the token's certificate authority");
    }
    const spki = crypto.createPublicKey(key).export({ type: 'spki', format: 'der' });
    const signed = statement(ALPN, Buffer.concat([token.secret_id, token.secret, sha256(spki)]));
    const proof = crypto.sign('sha256', signed, key);
    socket.write(write('JOIN', 0, { secret_id: token.secret_id, secret: token.secret, public_key: spki, proof, ...fields }));
    const joined = await receiveJoined(socket);
    checkJoined({ ...token, spki }, joined);
    return joined;
  } finally {
    clearTimeout(timer);
    socket.destroy();
  }
}

async function receiveJoined(socket) {
  const splitter = new Splitter();
  for await (const chunk of socket) {
    splitter.push(chunk);
    for (let frame = splitter.next(MAX_PAYLOAD); frame; frame = splitter.next(MAX_PAYLOAD)) {
      const { name, fields } = read(frame.type, frame.payload);
      if (name === null) continue;
      if (name === 'JOINED' && frame.channel === 0) return fields;
      if (name !== 'ERROR') throw new Error(`unexpected ${name}`);
      throw Object.assign(new Error(`refused: ${JSON.stringify(fields.text)}`), { code: 'REFUSED' });
    }
  }
  throw new Error('the connection closed without a response');
}
