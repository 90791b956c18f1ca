// Joins a cluster with a token, and stores the identity (SPEC.md section 5).

import crypto from 'node:crypto';
import { once } from 'node:events';
import fs from 'node:fs/promises';
import path from 'node:path';
import tls from 'node:tls';
import { spkiOf } from './certificate.mjs';
import { Splitter } from './frames.mjs';
import { statement } from './identity.mjs';
import { checkJoined, readToken } from './join.mjs';
import { read, write } from './messages.mjs';
import { sha256 } from './prefix.mjs';
import { dial, splitAddress } from './transport.mjs';

const ALPN = 'dsdp-join/1';
const JOIN_TIMEOUT_MS = 10000;
const MAX_PAYLOAD = 32768; // J-10
const PORT_OFFSETS = [0, 1, 2]; // `dsdp up` accepts joins on its node's port, or on one of the next two.

export async function join({ directory, token: text, name = 'nodejs' }) {
  const file = path.join(directory, 'identity.json');
  const token = text ? readToken(text) : undefined;
  const stored = await load(file);
  if (stored) {
    const authority = sha256(spkiOf(new crypto.X509Certificate(stored.authority).raw));
    if (token && !token.authority.equals(authority)) {
      throw new Error(`${file} belongs to another cluster than the token; use another directory`);
    }
    if (Date.parse(new crypto.X509Certificate(stored.certificate).validTo) > Date.now()) return stored;
  }
  if (!token) throw new Error(`${file} ${stored ? 'has expired' : 'does not exist'}; pass a join token`);

  // A token works once, so find out first whether the result can be stored.
  await fs.mkdir(directory, { recursive: true, mode: 0o700 });
  await fs.access(directory, fs.constants.W_OK);
  const key = stored
    ? crypto.createPrivateKey(stored.key) // J-9: the node keeps its id
    : crypto.generateKeyPairSync('ec', { namedCurve: 'P-256' }).privateKey;
  const failures = [];
  for (const address of token.addresses) {
    const identity = await requestCertificate(address, token, key, name).catch((error) => {
      failures.push(`${address}: ${error.message}`);
    });
    if (!identity) continue;
    identity.peers = await findNode(address, identity);
    await fs.writeFile(`${file}.new`, JSON.stringify(identity), { mode: 0o600, flush: true });
    await fs.rename(`${file}.new`, file);
    return identity;
  }
  throw new Error(`cannot join (${failures.join('; ')}); check the network, or use a new token`);
}

async function load(file) {
  try {
    const identity = JSON.parse(await fs.readFile(file, 'utf8'));
    if (![identity.certificate, identity.key, identity.authority].every(Boolean)) throw new Error('a field is missing');
    return identity;
  } catch (error) {
    if (error.code === 'ENOENT') return undefined;
    // The parser's message could quote the private key.
    throw new Error(`cannot read ${file} (${error.code ?? 'it is damaged'}); fix it, or delete it and join again`);
  }
}

async function requestCertificate(address, token, key, name) {
  // The token pins the server's key, which replaces the usual certificate check (J-3).
  const options = { minVersion: 'TLSv1.3', ALPNProtocols: [ALPN], rejectUnauthorized: false };
  const socket = tls.connect({ ...splitAddress(address), ...options });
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
    socket.write(write('JOIN', 0, { secret_id: token.secret_id, secret: token.secret, public_key: spki, proof, name }));
    const joined = await receiveJoined(socket);
    checkJoined({ ...token, spki }, joined);
    return {
      certificate: new crypto.X509Certificate(joined.certificate).toString(),
      key: key.export({ type: 'pkcs8', format: 'pem' }),
      authority: new crypto.X509Certificate(joined.authority).toString(),
    };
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
      throw new Error(name === 'ERROR' ? `refused: ${JSON.stringify(fields.text)}` : `unexpected ${name}`);
    }
  }
  throw new Error('the connection closed without a response');
}

/** Returns the address of the node on the machine that issued the token, as a list of at most one. */
async function findNode(joinAddress, identity) {
  const { port } = splitAddress(joinAddress);
  for (const offset of PORT_OFFSETS.filter((each) => each < port)) {
    const address = joinAddress.replace(/\d+$/, port - offset);
    const socket = await new Promise((resolve) => dial(address, identity, (_, secure) => resolve(secure)));
    if (!socket) continue;
    socket.destroy();
    return [address];
  }
  return [];
}
