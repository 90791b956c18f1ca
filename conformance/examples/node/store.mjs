// A voter's write-ahead log (SPEC.md section 16.10): one accepted message per line, preceded by a checksum and synced
// before any reply. The messages determine the ledgers, so they are replayed after a restart.

import fs from 'node:fs';
import os from 'node:os';
import path from 'node:path';
import { sha256 } from './prefix.mjs';
import { fieldsFromJson, toJson } from './values.mjs';

const sum = (text) => sha256(text).toString('hex').slice(0, 16);

export class Store {
  constructor(folder) {
    const place = folder ?? fs.mkdtempSync(path.join(os.tmpdir(), 'dsdp-voter-'));
    fs.mkdirSync(place, { recursive: true });
    this.path = path.join(place, 'ledgers');
    this.file = fs.openSync(this.path, 'a+');
    // The file's length at its last sync, to distinguish a torn write from lost data.
    this.note = fs.openSync(path.join(place, 'confirmed'), fs.constants.O_RDWR | fs.constants.O_CREAT);
  }

  /** Returns all confirmed records in order. A truncated last line was never confirmed. */
  load() {
    const text = fs.readFileSync(this.path, 'utf8');
    const whole = text.slice(0, text.lastIndexOf('\n') + 1);
    if (Buffer.byteLength(whole) < Number(fs.readFileSync(this.note, 'utf8'))) {
      throw new Error(`${this.path} has lost its end: the node needs a new key (Q-62)`);
    }
    if (whole.length < text.length) fs.ftruncateSync(this.file, Buffer.byteLength(whole));
    return whole.split('\n').filter(Boolean).map((line) => {
      const [check, body] = [line.slice(0, 16), line.slice(17)];
      if (check !== sum(body)) throw new Error(`${this.path} is damaged: the node needs a new key (Q-62)`);
      const { type, session, from, fields } = JSON.parse(body);
      return { type, session, from: Buffer.from(from, 'hex'), fields: fields && fieldsFromJson(type, fields) };
    });
  }

  /** Appends and syncs a record. A COMMIT need not be synced. */
  append({ type, session, from, fields }) {
    const body = JSON.stringify(toJson({ type, session, from, fields }));
    fs.writeSync(this.file, `${sum(body)} ${body}\n`);
    if (type === 'COMMIT') return;
    fs.fsyncSync(this.file);
    fs.writeSync(this.note, String(fs.fstatSync(this.file).size), 0);
  }

  close() {
    fs.closeSync(this.file);
    fs.closeSync(this.note);
  }
}
