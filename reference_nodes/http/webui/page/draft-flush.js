// Decides when the browser drafter sends its drafts, trading message overhead against delay. Times are in milliseconds.
// A port of dsdproto/policy/flush.py, which explains the design; a test keeps the two in sync.

// Fractions of a round: after the first, pending drafts are sent, unless more will be ready before the second.
const [EARLY, LATE] = [0.75, 0.9];
const HASTE = 3; // weight of the delay while the leader is waiting
const [GAIN, SHORTER_GAIN] = [0.25, 0.6];

export class FlushPolicy {
  step = 0; // the typical time to expand a node
  #last = null; // when the prefix last advanced
  #round = null; // the typical time between two advances
  #sent = false; // whether a message was sent in the current round

  // Records that an ADVANCE moved the prefix. The first one follows the prefill, so it is not used to time rounds.
  advanced(now) {
    const took = now - this.#last;
    if (this.#round !== null) this.#round += (took < this.#round ? SHORTER_GAIN : GAIN) * (took - this.#round);
    else if (this.#last !== null) this.#round = took;
    this.#last = now;
    this.#sent = false;
  }

  stepped(took) {
    this.step += this.step ? GAIN * (took - this.step) : took;
  }

  flushed(now) {
    this.#sent = this.#round !== null && now >= this.#last + EARLY * this.#round;
  }

  // Returns when to send the `unsent` nodes; Infinity means not until something else happens.
  // sent: nodes that the leader still has. gain: the expected number of unsent nodes that will be accepted.
  // prospect: the probability that the next node to expand will be accepted, or 0 if there is none.
  // more: when the next step is expected to end.
  due({ unsent, sent, window, gain, prospect, now, more }) {
    if (this.#round === null) return unsent >= Math.min(sent, window) || !prospect ? now : Infinity;
    if (sent < window && (unsent >= window || !prospect)) return now;
    if (!sent && prospect * this.#round < HASTE * (1 + gain) * this.step) return now;
    if (this.#sent) return this.#last + (1 + EARLY) * this.#round;
    const late = this.#last + LATE * this.#round;
    return now < more && more <= late ? late : this.#last + EARLY * this.#round;
  }
}
