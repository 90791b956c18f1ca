// The adapter's `--minimal` and `--seed`. Both stay undefined in a program that imports the library.

export const testMode = { minimal: undefined, seed: undefined };
