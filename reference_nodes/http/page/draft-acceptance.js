// What the draft model's scores are worth, learned from what the target chose. A score is -16 log2 of a probability.
// This is dsdproto/policy/acceptance.py, which gives the reasons; a test holds the two together.

const [BUCKETS, BUCKET_WIDTH] = [12, 6];
const PRIOR_WEIGHT = 60; // trials that the model's own opinion is worth
const FORGET = 0.998; // weight that the past keeps at each new trial
// Powers of an opinion to choose from: 1 believes it, less finds it too modest, more too bold.
const TRUSTS = [8, 4, 2, 1.4, 1, 0.7, 0.5, 0.35, 0.25, 0.12, 0.06, 0.03];
const [LEAST, MOST] = [1e-4, 0.9999];
const TIE = 1e-9; // a score times a power often ends in .5, where the last bit of a logarithm shall not decide

export const probabilityOf = (score) => 2 ** (-score / 16);
const bucketOf = (score) => Math.min(Math.floor(score / BUCKET_WIDTH), BUCKETS - 1);

// The outcomes of one kind of node.
class Record {
  #buckets = Array.from({ length: BUCKETS }, () => ({ hits: 0, trials: 0 }));
  #total = 0;
  #expected = TRUSTS.map(() => 0); // what each power would have made of the total
  #variance = 0; // that the total has by chance, if the model is right

  observe(score, accepted) {
    const bucket = this.#buckets[bucketOf(score)];
    const chance = probabilityOf(score);
    bucket.hits = bucket.hits * FORGET + Number(accepted);
    bucket.trials = bucket.trials * FORGET + 1;
    this.#total = this.#total * FORGET + Number(accepted);
    this.#expected = this.#expected.map((before, i) => before * FORGET + probabilityOf(score * TRUSTS[i]));
    this.#variance = this.#variance * FORGET + chance * (1 - chance);
  }

  // The score that a node deserves to which the model gave `score`; at least 1, since no token is certain.
  corrected(score) {
    const misfits = TRUSTS.map((trust, i) => (this.#expected[i] - this.#total) ** 2 / (2 * (this.#variance + 1)) + Math.log(trust) ** 2);
    const prior = probabilityOf(score * TRUSTS[misfits.indexOf(Math.min(...misfits))]);
    const { hits, trials } = this.#buckets[bucketOf(score)];
    const probability = (hits + PRIOR_WEIGHT * prior) / (trials + PRIOR_WEIGHT);
    return Math.round(-16 * Math.log2(Math.min(Math.max(probability, LEAST), MOST)) + TIE) || 1;
  }
}

// First choices and others are different kinds.
export class Acceptance {
  #first = new Record();
  #others = new Record();

  of(first) {
    return first ? this.#first : this.#others;
  }
}
