// Parses node addresses, and selects the usable ones from a peer's report.

import net from 'node:net';

const MAX_ADDRESSES = 64; // SEC-2
const ADDRESS = /^(?:(wss?)(?::\/\/|\/))?(?:\[([\da-f:.]+(?:%[\w.-]+)?)\]|([\w.-]+|[\da-f:.]+)):(\d{1,5})$/i;
const LOOPBACK = subnets(['127.0.0.0', 8], ['::1', 128, 'ipv6']);
const NOT_UNICAST = subnets(['0.0.0.0', 8], ['224.0.0.0', 3], ['::', 128, 'ipv6'], ['ff00::', 8, 'ipv6']);

function subnets(...entries) {
  const list = new net.BlockList();
  for (const entry of entries) list.addSubnet(...entry);
  return { has: (host) => list.check(host, net.isIPv6(host) ? 'ipv6' : 'ipv4') };
}

/** Returns {scheme, host, port} of HOST:PORT, wss://HOST:PORT or a token's wss/HOST:PORT (W-5), or undefined. */
export function parseAddress(address) {
  const [, scheme, bracketed, host = bracketed, port] = address.match(ADDRESS) ?? [];
  return port > 0 && port < 65536 ? { scheme: scheme?.toLowerCase(), host, port: Number(port) } : undefined;
}

export function splitAddress(address) {
  const parts = parseAddress(address);
  if (!parts) throw new Error(`${JSON.stringify(address)} is not an address; write HOST:PORT or wss://HOST:PORT`);
  return parts;
}

/** PL-7: whether an address from the peer at the IP address `reporter` names a single host from here too. */
export function isUsable(address, reporter = '') {
  const { scheme, host = '' } = parseAddress(address) ?? {};
  if (scheme || !net.isIP(host) || host.includes('%') || NOT_UNICAST.has(host)) return false;
  return !LOOPBACK.has(host) || LOOPBACK.has(reporter);
}

/** Concatenates lists of addresses without duplicates, and drops the last ones beyond the limit. */
export const mergeAddresses = (...lists) => [...new Set(lists.flat())].slice(0, MAX_ADDRESSES);
