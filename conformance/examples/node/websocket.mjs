// The dialer's side of a WebSocket (RFC 6455) as a byte stream, for nodes behind an HTTP proxy (W-1, W-2).

import crypto from 'node:crypto';
import http from 'node:http';
import https from 'node:https';
import { Duplex } from 'node:stream';

const SUBPROTOCOL = 'dsdp.tls.1';
const ACCEPT_SUFFIX = '258EAFA5-E914-47DA-95CA-C5AB0DC85B11';
const OPCODES = { CONTINUATION: 0, BINARY: 2, CLOSE: 8, PING: 9, PONG: 10 };
const MAX_CONTROL_BYTES = 125;
const MAX_SENT_BYTES = 65535;

function encode(opcode, payload) {
  const { length } = payload;
  const header = length < 126 ? [0x80 | length] : [0x80 | 126, length >> 8, length & 0xff];
  const mask = crypto.randomBytes(4);
  return Buffer.concat([Buffer.from([0x80 | opcode, ...header]), mask, payload.map((byte, i) => byte ^ mask[i % 4])]);
}

/** Yields the payload bytes as they arrive, so that a frame of any size needs no buffer. */
async function* payloads(socket) {
  let data = Buffer.alloc(0);
  let remaining = 0;
  const take = (count) => {
    const taken = data.subarray(0, count);
    data = data.subarray(count);
    return taken;
  };
  for await (const chunk of socket) {
    data = Buffer.concat([data, chunk]);
    while (data.length) {
      if (remaining) {
        const payload = take(remaining);
        remaining -= payload.length;
        yield payload;
        continue;
      }
      if (data.length < 2) break;
      const opcode = data[0] & 0x7f;
      const length = data[1];
      const isControl = opcode >= OPCODES.CLOSE;
      if (!Object.values(OPCODES).includes(opcode) || length > (isControl ? MAX_CONTROL_BYTES : 127)) {
        throw new Error('invalid WebSocket frame');
      }
      const extra = isControl ? length : ({ 126: 2, 127: 8 }[length] ?? 0);
      if (data.length < 2 + extra) break;
      const bytes = take(2 + extra).subarray(2);
      if (opcode === OPCODES.CLOSE) return;
      if (opcode === OPCODES.PING) socket.write(encode(OPCODES.PONG, bytes));
      if (!isControl) remaining = extra ? bytes.reduce((sum, byte) => 256 * sum + byte, 0) : length;
    }
  }
}

/** Returns the stream at once. Writes wait for the handshake, and its failure is an error of the stream. */
export function openWebSocket({ scheme, host, port }) {
  const key = crypto.randomBytes(16).toString('base64');
  const accept = crypto.createHash('sha1').update(key + ACCEPT_SUFFIX).digest('base64');
  const headers = {
    Connection: 'Upgrade',
    Upgrade: 'websocket',
    'Sec-WebSocket-Version': '13',
    'Sec-WebSocket-Key': key,
    'Sec-WebSocket-Protocol': SUBPROTOCOL,
  };
  const request = (scheme === 'wss' ? https : http).get({ host, port, path: '/dsdp/link', headers, agent: false });
  const stream = new Duplex({
    read() {}, // A link consumes all data as it arrives.
    write(chunk, _, done) {
      for (let at = 0; at < chunk.length; at += MAX_SENT_BYTES) {
        request.socket.write(encode(OPCODES.BINARY, chunk.subarray(at, at + MAX_SENT_BYTES)));
      }
      done();
    },
    destroy(error, done) {
      request.destroy();
      request.socket?.destroy();
      done(error);
    },
  });
  stream.cork();
  request.on('error', (error) => stream.destroy(error));
  request.on('response', ({ statusCode }) => stream.destroy(new Error(`no WebSocket: HTTP status ${statusCode}`)));
  request.on('upgrade', async (response, socket, head) => {
    try {
      if (response.headers['sec-websocket-accept'] !== accept || response.headers['sec-websocket-protocol'] !== SUBPROTOCOL) {
        throw new Error(`the WebSocket does not offer ${SUBPROTOCOL}`);
      }
      socket.setNoDelay(true);
      socket.unshift(head);
      stream.uncork();
      for await (const payload of payloads(socket)) stream.push(payload);
      stream.push(null);
    } catch (error) {
      stream.destroy(error);
    }
  });
  return stream;
}
