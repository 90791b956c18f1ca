// The fields of every message and record: the tables of SPEC.md sections 5, 9, 11, 12, 14 and 16, in the notation of
// section 2.3. messages.mjs parses these strings; no other module maps fields to keys.

import { EXTENSIONS } from './options.mjs';

// Registry "message types" (20.3): number, plane, who sends it, whether it opens a channel.
export const TYPES = {
  HELLO: { type: 0x02, plane: 'connection', from: ['any'], opens: false },
  READY: { type: 0x04, plane: 'connection', from: ['any'], opens: false },
  PING: { type: 0x06, plane: 'connection', from: ['any'], opens: false },
  PONG: { type: 0x08, plane: 'connection', from: ['any'], opens: false },
  GOODBYE: { type: 0x0a, plane: 'connection', from: ['any'], opens: false },
  ERROR: { type: 0x0c, plane: 'any', from: ['any'], opens: false },
  STATUS_REQUEST: { type: 0x0e, plane: 'connection', from: ['any'], opens: false },
  STATUS: { type: 0x10, plane: 'connection', from: ['any'], opens: false },
  OPEN: { type: 0x20, plane: 'session', from: ['client'], opens: true },
  OPENED: { type: 0x22, plane: 'session', from: ['leader', 'voter'], opens: false },
  BLOCK: { type: 0x24, plane: 'session', from: ['leader', 'voter'], opens: false },
  END: { type: 0x26, plane: 'session', from: ['leader', 'voter'], opens: false },
  CLOSE: { type: 0x28, plane: 'session', from: ['client'], opens: false },
  RESUME: { type: 0x2a, plane: 'session', from: ['client'], opens: true },
  ATTACH: { type: 0x30, plane: 'draft', from: ['leader'], opens: true },
  ATTACHED: { type: 0x32, plane: 'draft', from: ['drafter'], opens: false },
  PROPOSE: { type: 0x34, plane: 'draft', from: ['drafter'], opens: false },
  ADVANCE: { type: 0x36, plane: 'draft', from: ['leader'], opens: false },
  DETACH: { type: 0x38, plane: 'draft', from: ['leader', 'drafter'], opens: false },
  ASSIGN: { type: 0x40, plane: 'verify', from: ['leader'], opens: true },
  ASSIGNED: { type: 0x42, plane: 'verify', from: ['verifier'], opens: false },
  VERIFY: { type: 0x44, plane: 'verify', from: ['leader'], opens: false },
  VERDICT: { type: 0x46, plane: 'verify', from: ['verifier'], opens: false },
  RELEASE: { type: 0x48, plane: 'verify', from: ['leader'], opens: false },
  ENLIST: { type: 0x50, plane: 'commit', from: ['leader'], opens: true },
  ENLISTED: { type: 0x52, plane: 'commit', from: ['voter'], opens: false },
  PREPARE: { type: 0x54, plane: 'commit', from: ['leader'], opens: false },
  VOTE: { type: 0x56, plane: 'commit', from: ['voter'], opens: false },
  COMMIT: { type: 0x58, plane: 'commit', from: ['leader'], opens: false },
  DISMISS: { type: 0x5a, plane: 'commit', from: ['leader'], opens: false },
  JOIN: { type: 0x70, plane: 'join', from: ['any'], opens: false },
  JOINED: { type: 0x72, plane: 'join', from: ['any'], opens: false },
  SEAT: { type: 0xa0, plane: 'layers', from: ['verifier'], opens: true },
  SEATED: { type: 0xa2, plane: 'layers', from: ['stage'], opens: false },
  ROWS: { type: 0xa4, plane: 'layers', from: ['verifier'], opens: false },
  PASSED: { type: 0xa6, plane: 'layers', from: ['stage'], opens: false },
  VACATE: { type: 0xa8, plane: 'layers', from: ['verifier', 'stage'], opens: false },
};

// Field: [key, name, type].
export const RECORDS = {
  Parameters: [
    [1, 'engine', 'tstr 0..128, optional'],
    [2, 'kind', 'uint 0..65535, optional'],
    [3, 'grammar', 'bstr 1..131072, optional'],
    [4, 'bias_tokens', 'tokens 1..1024, optional'],
    [5, 'bias_values', '[uint 0..13107200] 1..1024, optional'],
    [6, 'repetition', 'uint 16384..262144, optional'],
    [7, 'window', 'uint 1..4294967295, optional'],
    [8, 'frequency', 'uint 0..262144, optional'],
    [9, 'presence', 'uint 0..262144, optional'],
    [10, 'min_p', 'uint 1..65536, optional'],
  ],
  Limits: [
    [1, 'max_payload', 'uint 65536..16777215'],
    [2, 'max_channels', 'uint 1..65535'],
    [3, 'heartbeat_ms', 'uint 50..600000'],
  ],
  ModelOffer: [
    [1, 'role', 'uint 0..65535'],
    [2, 'name', 'tstr 0..128'],
    [3, 'vocabulary_size', 'uint 1..16777216'],
    [4, 'vocabulary_digest', 'bstr 32'],
    [5, 'max_context', 'uint 1..4294967295'],
    [6, 'profile', 'bstr 32, optional'],
    [7, 'profile_text', 'tstr 0..512, optional'],
  ],
  Contract: [
    [1, 'prompt', 'tokens 1..262144'],
    [2, 'sampling', 'Sampling'],
    [3, 'max_tokens', 'uint 1..4294967295'],
    [4, 'stop_tokens', 'tokens 0..64'],
    [5, 'vocabulary_size', 'uint 1..16777216'],
    [6, 'vocabulary_digest', 'bstr 32'],
    [7, 'model', 'tstr 0..128'],
    [8, 'commit_profile', 'uint 0..65535'],
    [9, 'profile', 'bstr 32, optional'],
  ],
  Sampling: [
    [1, 'method', 'uint 0..65535'],
    [2, 'temperature', 'uint 0..4294967295'],
    [3, 'top_k', 'uint 0..16777216'],
    [4, 'top_p', 'uint 1..65536'],
    [5, 'seed', 'uint 0..18446744073709551615'],
  ],
  DrafterEntry: [
    [1, 'number', 'uint 1..255'],
    [2, 'node_id', 'bstr 32'],
    [3, 'model', 'tstr 0..128'],
  ],
  Stats: [
    [1, 'rounds', 'uint 0..18446744073709551615'],
    [2, 'drafted', 'uint 0..18446744073709551615'],
    [3, 'verified', 'uint 0..18446744073709551615'],
    [4, 'accepted', 'uint 0..18446744073709551615'],
    [5, 'waste', '[uint 0..18446744073709551615] 0..16'],
  ],
};

export const MESSAGES = {
  HELLO: [
    [1, 'version_min', 'uint 1..65535'],
    [2, 'version_max', 'uint 1..65535'],
    [3, 'node_id', 'bstr 32'],
    [4, 'instance', 'bstr 8'],
    [5, 'roles', '[uint 0..65535] 0..16'],
    [6, 'cluster', 'bstr 16'],
    [7, 'features', '[uint 0..65535] 0..64'],
    [8, 'limits', 'Limits'],
    [9, 'models', '[ModelOffer] 0..16'],
    [10, 'nonce', 'bstr 16'],
    [11, 'agent', 'tstr 0..128'],
  ],
  READY: [
    [1, 'negotiated', 'bstr 32'],
  ],
  PING: [
    [1, 'sequence', 'uint 0..4294967295'],
  ],
  PONG: [
    [1, 'sequence', 'uint 0..4294967295'],
  ],
  GOODBYE: [
    [1, 'reason', 'uint 0..65535'],
  ],
  ERROR: [
    [1, 'code', 'uint 0..65535'],
    [2, 'clause', 'tstr 0..32'],
    [3, 'text', 'tstr 0..512'],
    [4, 'message_type', 'uint 0..255, optional'],
    [5, 'offset', 'uint 0..4294967295, optional'],
  ],
  STATUS_REQUEST: [],
  STATUS: [
    [1, 'document', 'tstr 0..262144'],
  ],
  OPEN: [
    [1, 'session', 'bstr 16'],
    [2, 'contract', 'Contract'],
    [3, 'max_drafters', 'uint 0..65535'],
    [4, 'origins', 'uint 0..1'],
  ],
  OPENED: [
    [1, 'position', 'uint 0..4294967295'],
    [2, 'model', 'tstr 0..128'],
    [3, 'profile', 'bstr 32'],
    [4, 'profile_text', 'tstr 0..512'],
    [5, 'group', 'bstr 32..288, optional'],
    [7, 'view', 'uint 0..4294967295, optional'],
  ],
  BLOCK: [
    [1, 'position', 'uint 0..4294967295'],
    [2, 'tokens', 'tokens 1..256'],
    [3, 'origins', 'bstr 0..256, optional'],
    [5, 'drafters', '[DrafterEntry] 0..255, optional'],
  ],
  END: [
    [1, 'finish', 'uint 0..65535'],
    [2, 'position', 'uint 0..4294967295'],
    [3, 'digest', 'bstr 32'],
    [5, 'stats', 'Stats, optional'],
  ],
  CLOSE: [],
  RESUME: [
    [1, 'session', 'bstr 16'],
    [2, 'position', 'uint 0..4294967295'],
    [3, 'digest', 'bstr 32'],
  ],
  ATTACH: [
    [1, 'session', 'bstr 16'],
    [2, 'contract', 'Contract'],
    [3, 'committed', 'tokens 0..262144'],
    [4, 'credit', 'uint 0..65535'],
    [5, 'window', 'uint 1..255'],
    [6, 'width', 'uint 1..16'],
  ],
  ATTACHED: [
    [1, 'model', 'tstr 0..128'],
  ],
  PROPOSE: [
    [1, 'position', 'uint 0..4294967295'],
    [2, 'base', 'bstr 16'],
    [3, 'tokens', 'tokens 1..255'],
    [4, 'parents', 'bstr 0..255, optional'],
    [5, 'scores', 'bstr 0..255, optional'],
  ],
  ADVANCE: [
    [1, 'position', 'uint 0..4294967295'],
    [2, 'ref', 'uint 0..4294967295'],
    [3, 'tokens', 'tokens 0..256'],
    [4, 'credit', 'uint 0..65535, optional'],
    [5, 'window', 'uint 1..255, optional'],
  ],
  DETACH: [
    [1, 'reason', 'uint 0..65535'],
  ],
  ASSIGN: [
    [1, 'session', 'bstr 16'],
    [2, 'contract', 'Contract'],
    [3, 'committed', 'tokens 0..262144'],
    [5, 'model', 'tstr 0..128, optional'],
  ],
  ASSIGNED: [
    [1, 'model', 'tstr 0..128'],
    [2, 'profile', 'bstr 32'],
    [3, 'profile_text', 'tstr 0..512'],
    [4, 'max_nodes', 'uint 0..255'],
    [5, 'max_context', 'uint 1..4294967295'],
  ],
  VERIFY: [
    [1, 'round', 'uint 0..4294967295'],
    [2, 'position', 'uint 0..4294967295'],
    [3, 'base', 'bstr 16'],
    [4, 'tokens', 'tokens 0..255'],
    [6, 'parents', 'bstr 0..255, optional'],
  ],
  VERDICT: [
    [1, 'round', 'uint 0..4294967295'],
    [2, 'accepted', 'uint 0..255'],
    [3, 'token', 'uint 0..16777215, optional'],
    [4, 'digest', 'bstr 16'],
    [5, 'margin', 'uint 0..4294967295'],
    [6, 'finish', 'uint 0..65535, optional'],
    [7, 'compute_us', 'uint 0..4294967295, optional'],
    [9, 'rows', 'uint 0..4294967295, optional'],
    [11, 'queue_us', 'uint 0..4294967295, optional'],
  ],
  RELEASE: [],
  ENLIST: [
    [1, 'session', 'bstr 16'],
    [2, 'contract', 'Contract'],
    [3, 'group', 'bstr 32..288'],
    [4, 'view', 'uint 0..4294967295'],
    [5, 'committed', 'uint 0..4294967295'],
    [6, 'model', 'tstr 0..128'],
    [7, 'profile', 'bstr 32'],
    [8, 'profile_text', 'tstr 0..512'],
    [9, 'max_drafters', 'uint 0..65535, optional'],
  ],
  ENLISTED: [
    [1, 'view', 'uint 0..4294967295'],
    [2, 'height', 'uint 0..4294967295'],
    [3, 'committed', 'uint 0..4294967295'],
    [4, 'position', 'uint 0..4294967295'],
    [5, 'digest', 'bstr 32'],
    [6, 'tokens', 'tokens 0..262144'],
    [8, 'finish', 'uint 0..65535, optional'],
  ],
  PREPARE: [
    [1, 'view', 'uint 0..4294967295'],
    [2, 'height', 'uint 1..4294967295'],
    [3, 'position', 'uint 0..4294967295'],
    [4, 'base', 'bstr 32'],
    [5, 'tokens', 'tokens 0..262144'],
    [6, 'digest', 'bstr 32'],
    [8, 'finish', 'uint 0..65535, optional'],
  ],
  VOTE: [
    [1, 'view', 'uint 0..4294967295'],
    [2, 'height', 'uint 1..4294967295'],
    [3, 'digest', 'bstr 32'],
  ],
  COMMIT: [
    [1, 'view', 'uint 0..4294967295'],
    [2, 'height', 'uint 1..4294967295'],
    [3, 'position', 'uint 0..4294967295'],
    [4, 'digest', 'bstr 32'],
  ],
  DISMISS: [
    [1, 'reason', 'uint 0..65535'],
  ],
  JOIN: [
    [1, 'secret_id', 'bstr 8'],
    [2, 'secret', 'bstr 16'],
    [3, 'public_key', 'bstr 0..1024'],
    [4, 'proof', 'bstr 0..256'],
    [5, 'name', 'tstr 0..64'],
  ],
  JOINED: [
    [1, 'certificate', 'bstr 0..8192'],
    [2, 'authority', 'bstr 0..8192'],
    [3, 'cluster', 'bstr 16'],
  ],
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
};

// Section 2.5: a node treats the code points of an extension that it does not implement as unknown.
function removeMessages(...names) {
  for (const name of names) {
    delete TYPES[name];
    delete MESSAGES[name];
  }
}

if (!EXTENSIONS.cluster) removeMessages('JOIN', 'JOINED');
if (!EXTENSIONS.quorum) {
  removeMessages('RESUME', 'ENLIST', 'ENLISTED', 'PREPARE', 'VOTE', 'COMMIT', 'DISMISS');
  MESSAGES.OPENED = MESSAGES.OPENED.filter(([, name]) => name !== 'group' && name !== 'view');
}
if (EXTENSIONS.layers) {
  RECORDS.ModelOffer.push([11, 'layers', '[uint 0..65535] 0..2, optional'], [13, 'digests', 'bstr 32..16384, optional']);
} else removeMessages('SEAT', 'SEATED', 'ROWS', 'PASSED', 'VACATE');
