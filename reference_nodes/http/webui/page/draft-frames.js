// Frame encoding and incremental parsing (SPEC.md, section 7): u24 payload length, u8 type, u32 channel, payload.

import { bigEndian, concat } from "./draft-bytes.js";
import { Code, Refusal } from "./draft-refusal.js";

const HEADER_BYTES = 8;

export const encodeFrame = (type, channel, payload) => concat([bigEndian(payload.length, 3), [type], bigEndian(channel, 4), payload]);

export class FrameReader {
  #header = null; // of the frame whose payload is being read
  #part = new Uint8Array(HEADER_BYTES); // buffer for the header or payload being read
  #filled = 0;

  // maxPayload may be changed at any time, and applies from the next header on.
  constructor(maxPayload) {
    this.maxPayload = maxPayload;
  }

  // Consumes a chunk of the stream, split at any point. Yields {type, channel, payload} for each completed frame.
  // Throws a Refusal if a header's length exceeds the limit (F-3); the rest of the stream cannot be parsed.
  *feed(piece) {
    for (;;) {
      const taken = piece.subarray(0, this.#part.length - this.#filled);
      this.#part.set(taken, this.#filled);
      this.#filled += taken.length;
      piece = piece.subarray(taken.length);
      if (this.#filled < this.#part.length) return;
      this.#filled = 0;
      if (this.#header) yield this.#endFrame();
      else this.#beginFrame();
    }
  }

  #beginFrame() {
    const view = new DataView(this.#part.buffer);
    const length = view.getUint32(0) >>> 8;
    if (length > this.maxPayload) {
      throw new Refusal(Code.FRAME_TOO_LONG, "F-2", `a payload of ${length} bytes; at most ${this.maxPayload} are accepted`);
    }
    this.#header = { type: view.getUint8(3), channel: view.getUint32(4) };
    this.#part = new Uint8Array(length);
  }

  #endFrame() {
    const frame = { ...this.#header, payload: this.#part };
    this.#header = null;
    this.#part = new Uint8Array(HEADER_BYTES);
    return frame;
  }
}
