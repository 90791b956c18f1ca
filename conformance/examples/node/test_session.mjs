// The session that the adapter's client opens on every link to a leader (IMPLEMENTERS.md).

import crypto from 'node:crypto';
import { Client } from './client.mjs';
import { EXTENSIONS, choice } from './options.mjs';
import { offer } from './tm1.mjs';

const MAX_TOKENS = choice('client max_tokens', 32, 1, 5, 2 ** 32 - 1);
const PROMPT = choice('client prompt', [11, 22, 33], [0]);
const MAX_DRAFTERS = choice('client max_drafters', 4, 0, 65535);
const ORIGINS = choice('client S-18 origins', 1, 0);
const USES_STOP_TOKENS = choice('client stop tokens', true, false);
const NAMES_MODEL = choice('client names the model', true, false);
const NAMES_PROFILE = choice('client S-6 profile', false, true);

/** Returns the fields of OPEN for the settings `s`: `quorum` where the leader is a voter, else `solo`. */
function testSession(link, target, s = {}) {
  const usual = EXTENSIONS.quorum && link.connection.peerHas('voter') ? 2 : 0;
  const { vocabulary_size: size, vocabulary_digest: digest, profile } = offer(target);
  const contract = {
    prompt: s.prompt ?? PROMPT,
    sampling: {
      method: 0,
      temperature: s.temperature ?? 52429,
      top_k: s.top_k ?? 0,
      top_p: s.top_p ?? 65536,
      seed: BigInt(s.seed ?? 42),
    },
    max_tokens: s.max_tokens ?? MAX_TOKENS,
    stop_tokens: USES_STOP_TOKENS ? (s.stop_tokens ?? [0]) : [],
    vocabulary_size: size,
    vocabulary_digest: digest,
    model: NAMES_MODEL ? target.name : '',
    profile: NAMES_PROFILE ? profile : undefined,
    commit_profile: s.commit_profile ?? usual,
  };
  const { max_drafters: drafters = MAX_DRAFTERS, origins = ORIGINS } = s;
  return { session: crypto.randomBytes(16), contract, max_drafters: drafters, origins };
}

export class TestClient extends Client {
  constructor(node, target) {
    super(node);
    this.target = target;
  }

  opened(link) {
    if (link.connection.peerHas('leader')) this.open(link, testSession(link, this.target, this.node.config.session));
    super.opened(link);
  }
}
