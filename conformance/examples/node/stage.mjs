// The stage role on TM-1 (spec/layers.md): computes a range of the target's layers for one head at a time.

import { choice } from './options.mjs';
import { refuse } from './refusal.mjs';
import { ROLES } from './registry.mjs';
import { contextOf, offer, step } from './tm1.mjs';

const NUM_LAYERS = 16; // S-TM1-6
const ROW_BYTES = 8; // LY-6
const [FIRST, LAST] = choice('stage layers', [4, 12], [1, 16], [15, 16], [1, 2]);
const NAMES_WEIGHTS = choice('stage LY-1 profile', false, true);
const REPORTS_TIME = choice('stage compute_us', true, false);

const invalid = (text) => refuse('MESSAGE_INVALID', 'LY-4', text);

class Seat {
  constructor(stage, channel, link) {
    Object.assign(this, { stage, channel, link });
    this.slots = new Map(); // by number: {context, length} of the sequence that ends there
    this.job = 0;
  }

  in(name, fields) {
    if (name === 'SEAT') this.stage.admit(this, fields);
    if (name === 'ROWS') this.#compute(fields);
  }

  out() {}

  send(name, fields) {
    this.link.send(name, this.channel, fields);
  }

  #compute({ job, slots, parents, rows, quiet }) {
    if (job !== this.job + 1) throw invalid(`job ${job} after job ${this.job}`);
    if (parents.length !== slots.length || rows.length !== ROW_BYTES * slots.length) {
      throw invalid(`${slots.length} slots, ${parents.length} parents and ${rows.length} bytes of rows`);
    }
    this.job = job;
    const start = performance.now();
    const output = Buffer.alloc(rows.length);
    slots.forEach((slot, i) => {
      output.writeBigUInt64BE(this.#forward(slot, parents[i], rows.readBigUInt64BE(ROW_BYTES * i)), ROW_BYTES * i);
    });
    const fields = { job, rows: quiet ? Buffer.alloc(0) : output };
    if (REPORTS_TIME) fields.compute_us = Math.round((performance.now() - start) * 1000);
    this.link.later(() => this.send('PASSED', fields));
  }

  #forward(slot, parent, row) {
    const { first, last, slots, max_context: maxContext } = this.channel.fields;
    const before = slot === parent ? { context: contextOf([]), length: 0 } : this.slots.get(parent);
    if (slot >= slots) throw invalid(`slot ${slot} of ${slots}`);
    if (!before) throw invalid(`the parent slot ${parent} is empty`);
    if (before.length >= maxContext) throw invalid(`more than ${maxContext} positions`);
    const token = row ^ step(before.context, first);
    const context = step(before.context, token);
    this.slots.set(slot, { context, length: before.length + 1 });
    return last === NUM_LAYERS ? context : token ^ step(before.context, last);
  }

  lost() {
    if (this.stage.seat === this) this.stage.seat = null; // LY-3
  }
}

export class Stage {
  constructor({ target, maxContext }) {
    Object.assign(this, { target, maxContext });
    this.seat = null;
  }

  modelOffer() {
    const fields = { role: ROLES.stage, name: this.target.name, max_context: this.maxContext, ...offer(this.target) };
    if (!NAMES_WEIGHTS) fields.profile = undefined;
    return { ...fields, layers: [FIRST, LAST], digests: Buffer.alloc(32 * (LAST - FIRST)) };
  }

  makePlane(channel, link) {
    return new Seat(this, channel, link);
  }

  admit(seat, { model, first, last, max_context: maxContext }) {
    if (last <= first) throw refuse('MESSAGE_INVALID', 'LY-2', `layers ${first} to ${last}`);
    if (model !== this.target.name || first < FIRST || last > LAST) {
      throw refuse('MODEL_UNAVAILABLE', 'LY-2', `this stage has layers ${FIRST} to ${LAST} of ${this.target.name}`);
    }
    if (maxContext > this.maxContext) throw refuse('CONTEXT_TOO_LONG', 'LY-2', `${maxContext} of ${this.maxContext}`);
    if (this.seat && !this.seat.link.peer.equals(seat.link.peer)) throw refuse('OVERLOADED', 'LY-2', 'another head has the seat');
    this.seat?.send('VACATE');
    this.seat = seat;
    seat.link.later(() => seat.send('SEATED'));
  }
}
