// When the tab sends what it has drafted: bytes against waiting. Times are milliseconds.
// This is dsdproto/policy/flush.py, which gives the reasons; a test holds the two together.

// Fractions of a round: after the first, what is there is sent, unless more will be there before the second.
const [EARLY, LATE] = [0.75, 0.9];
const HASTE = 3; // how much more the time of a leader counts that waits
const [GAIN, SHORTER_GAIN] = [0.25, 0.6];

export class FlushPolicy {
  step = 0; // the usual time for expanding a node
  #last = null; // when the prefix moved last
  #round = null; // the usual time between two such moves
  #sent = false; // a message went off for the round under way

  // An ADVANCE moved the prefix. The first one comes after the prompt was computed, which says nothing about a round.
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

  // When to send `unsent` nodes; Infinity: not before more happens.
  // sent: nodes that the leader still has. gain: how many of the unsent ones the stream is expected to pass through.
  // prospect: the probability that it passes through the next node to be expanded, 0 if there is none.
  // more: when the next step is likely to end.
  due({ unsent, sent, window, gain, prospect, now, more }) {
    if (this.#round === null) return unsent >= Math.min(sent, window) || !prospect ? now : Infinity;
    if (sent < window && (unsent >= window || !prospect)) return now;
    if (!sent && prospect * this.#round < HASTE * (1 + gain) * this.step) return now;
    if (this.#sent) return this.#last + (1 + EARLY) * this.#round;
    const late = this.#last + LATE * this.#round;
    return now < more && more <= late ? late : this.#last + EARLY * this.#round;
  }
}
