// Turns the library into the node of `--minimal ROLE --seed N`. The library has no test switches, so this module edits
// its sources as they load. main.mjs imports it before the adapter.

import { register } from 'node:module';
import { EXTENSIONS, choice } from './options.mjs';
import { METHODS } from './registry.mjs';
import { MESSAGES, RECORDS, TYPES } from './tables.mjs';

const edits = [];

/** Replaces `text`, which must occur once in the file even if the edit is not selected. */
function edit(file, text, replacement, selected = true) {
  edits.push({ url: new URL(file, import.meta.url).href, text, replacement: selected ? replacement : text });
}

const set = (file, name, value) => edit(file, `const ${name} = `, `const ${name} = ${JSON.stringify(value)}; // `);

// Section 2.5: a node treats the code points of an extension that it does not implement as unknown.
function removeMessages(...names) {
  for (const name of names) {
    delete TYPES[name];
    delete MESSAGES[name];
  }
}

removeMessages('JOIN', 'JOINED', 'RENEW', 'RENEWED', 'REVOKED', 'PEER_REPORT');
if (!EXTENSIONS.quorum) {
  removeMessages('RESUME', 'ENLIST', 'ENLISTED', 'PREPARE', 'VOTE', 'COMMIT', 'DISMISS');
  MESSAGES.OPENED = MESSAGES.OPENED.filter(([, name]) => name !== 'group' && name !== 'view');
}
if (EXTENSIONS.layers) {
  RECORDS.ModelOffer.push([11, 'layers', '[uint 0..65535] 0..2, optional'], [13, 'digests', 'bstr 32..16384, optional']);
  Object.assign(TYPES, {
    SEAT: { type: 0xa0, plane: 'layers', from: ['verifier'], opens: true },
    SEATED: { type: 0xa2, plane: 'layers', from: ['stage'], opens: false },
    ROWS: { type: 0xa4, plane: 'layers', from: ['verifier'], opens: false },
    PASSED: { type: 0xa6, plane: 'layers', from: ['stage'], opens: false },
    VACATE: { type: 0xa8, plane: 'layers', from: ['verifier', 'stage'], opens: false },
  });
  Object.assign(MESSAGES, {
    SEAT: [
      [1, 'model', 'tstr 0..128'],
      [2, 'first', 'uint 0..65535'],
      [3, 'last', 'uint 1..65535'],
      [4, 'slots', 'uint 1..16777216'],
      [5, 'max_context', 'uint 1..4294967295'],
    ],
    SEATED: [],
    ROWS: [
      [1, 'job', 'uint 0..4294967295'],
      [2, 'slots', 'tokens 1..4096'],
      [3, 'parents', 'tokens 1..4096'],
      [4, 'rows', 'bstr 1..16777215'],
      [5, 'quiet', 'uint 0..1, optional'],
    ],
    PASSED: [
      [1, 'job', 'uint 0..4294967295'],
      [2, 'rows', 'bstr 0..16777215'],
      [3, 'compute_us', 'uint 0..4294967295, optional'],
    ],
    VACATE: [],
  });
}

const features = ['TREES', 'SCORES', 'ORIGINS'].filter((name) => choice(name, true, false));
set('node.mjs', 'OFFERED_FEATURES', EXTENSIONS.layers ? [...features, 'LAYERS'] : features);
set('node.mjs', 'LIMITS', {
  max_payload: choice('max_payload', 1048576, 65536, 2000000),
  max_channels: choice('max_channels', 1024, 40, 65535),
});
set('node.mjs', 'HEARTBEAT_MS', choice('heartbeat_ms', 2500, 1500, 600000));
set('node.mjs', 'AGENT', choice('agent', 'dsdp-node-example/0.1', ''));

edit('connection.mjs', 'this.highest.out + 2', `this.highest.out + ${choice('CH-2 channel step', 2, 6, 70000)}`);
edit('transport.mjs', ' || !isOfNode(certificate)', '', !choice('T-4 checks usages', true, false));

const floodLimits = [{ burst: 128, perSecond: 16 }, { burst: 66, perSecond: 8 }, { burst: 800, perSecond: 8 }];
set('link.mjs', 'FLOOD', choice('C-11 limit', ...floodLimits));
edit('link.mjs', 'this.sequence = 0', `this.sequence = ${choice('H-1 first sequence', 0, 2 ** 32 - 1)}`);
const greaseDelay = choice('R-10 delay', 0, 300);
edit('link.mjs', 'this.#grease();', `setTimeout(() => this.#grease(), ${greaseDelay});`, greaseDelay > 0);

const DRAFTER = 'drafter.mjs';
const insertBefore = (text, statement, selected) => edit(DRAFTER, text, `${statement} ${text}`, selected);
set(DRAFTER, 'SUPPORTED_METHODS', choice('drafter methods', [METHODS.COUPLED, METHODS.OWN], [METHODS.COUPLED]));
edit(DRAFTER, 'session.window', String(choice('drafter D-17 window', 'session.window', 1, 255)));
edit(DRAFTER, 'const greedy =', 'const greedy = true ||', choice('drafter D-11 greedy', false, true));
insertBefore('session.drafting = true;', 'if (session.ahead.length) return;', !choice('drafter D-16 drafts ahead', true, false));
insertBefore('const generated =', 'return true;', choice('drafter D-16 drafts past the end', false, true));
insertBefore(
  "session.link.send('PROPOSE'",
  "if (session.connection.has('TREES') && session.slot.fields.width > 1) fields.parents = Buffer.from([...tokens.keys()]);",
  choice('drafter D-15 parents', false, true),
);
const score = choice('drafter D-5 score', null, 0, 255);
insertBefore(
  "session.link.send('PROPOSE'",
  `if (session.connection.has('SCORES')) fields.scores = Buffer.alloc(tokens.length, ${score});`,
  score !== null,
);
insertBefore(
  "if (name === 'ATTACH') this.drafter.check(",
  "if (fields.width > 1 && !this.connection.has('TREES')) throw refuse('MESSAGE_INVALID', 'C-10', 'width without TREES');",
  choice('drafter C-10 checks width', false, true), // Section 20.5 lists `width` under TREES.
);

register('./variants_loader.mjs', import.meta.url, { data: edits });
