// Calibrates the draft model's scores against what the target accepted. A score is -16 log2 of a probability.
// A port of dsdproto/policy/acceptance.py, which explains the design; a test keeps the two in sync.

const [BUCKETS, BUCKET_WIDTH] = [12, 6];
const PRIOR_WEIGHT = 60; // weight of the model's own probability, in trials
const FORGET = 0.998; // decay of past observations per trial
// Candidate exponents for the model's probability: 1 trusts it, less means it is underconfident, more overconfident.
const TRUSTS = [8, 4, 2, 1.4, 1, 0.7, 0.5, 0.35, 0.25, 0.12, 0.06, 0.03];
const [LEAST, MOST] = [1e-4, 0.9999];
const TIE = 1e-9; // a score times an exponent often ends in .5, where a logarithm's last bit must not decide the rounding

export const probabilityOf = (score) => 2 ** (-score / 16);
const bucketOf = (score) => Math.min(Math.floor(score / BUCKET_WIDTH), BUCKETS - 1);

// Acceptance statistics for one kind of node.
class Record {
  #buckets = Array.from({ length: BUCKETS }, () => ({ hits: 0, trials: 0 }));
  #total = 0;
  #expected = TRUSTS.map(() => 0); // the total that each exponent would have predicted
  #variance = 0; // of the total, if the model is calibrated

  observe(score, accepted) {
    const bucket = this.#buckets[bucketOf(score)];
    const chance = probabilityOf(score);
    bucket.hits = bucket.hits * FORGET + Number(accepted);
    bucket.trials = bucket.trials * FORGET + 1;
    this.#total = this.#total * FORGET + Number(accepted);
    this.#expected = this.#expected.map((before, i) => before * FORGET + probabilityOf(score * TRUSTS[i]));
    this.#variance = this.#variance * FORGET + chance * (1 - chance);
  }

  // Returns the calibrated score for the model's `score`. It is at least 1, since no token is certain.
  corrected(score) {
    const misfits = TRUSTS.map((trust, i) => (this.#expected[i] - this.#total) ** 2 / (2 * (this.#variance + 1)) + Math.log(trust) ** 2);
    const prior = probabilityOf(score * TRUSTS[misfits.indexOf(Math.min(...misfits))]);
    const { hits, trials } = this.#buckets[bucketOf(score)];
    const probability = (hits + PRIOR_WEIGHT * prior) / (trials + PRIOR_WEIGHT);
    return Math.round(-16 * Math.log2(Math.min(Math.max(probability, LEAST), MOST)) + TIE) || 1;
  }
}

// First choices and later choices are calibrated separately.
export class Acceptance {
  #first = new Record();
  #others = new Record();

  of(first) {
    return first ? this.#first : this.#others;
  }
}
