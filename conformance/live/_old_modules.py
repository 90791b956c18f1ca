"""Import hook for the released modules of this package whose contents are now in several modules.

Those that moved as a whole are in :mod:`conformance._moved`.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

PACKAGE = "conformance.live."
SPLIT = {
    "cases_audits": "_extensions.followers",
    "cases_bytes": "_core.frames _core.cbor _core.registries",
    "cases_client": "_core.session.client _old_calls _core.frames _core.errors",
    "cases_client_quorum": "_extensions.quorum.client _kit.failover",
    "cases_drafter": "_core.draft_plane.drafter _old_calls",
    "cases_drafter_refusals": "_core.draft_plane.drafter_refusals _old_calls",
    "cases_join_authority": "_extensions.cluster.authority",
    "cases_join_messages": "_extensions.cluster.authority",
    "cases_leader": "_core.session.leader _old_calls _core.verify_plane.leader _core.leader",
    "cases_leader_drafters": "_core.draft_plane.proposals",
    "cases_leader_drafting": "_core.draft_plane.leader _core.draft_trie",
    "cases_leader_followers": "_extensions.followers",
    "cases_leader_parameters": "_extensions.parameters _old_calls",
    "cases_leader_verifiers": "_core.leader _old_calls _core.verify_plane.leader _extensions.layers",
    "cases_liveness": "_core.connection.liveness _core.registries _core.errors",
    "cases_lives": "",
    "cases_lives.voter": "_generated.lives.voter _kit.voting_scenario",
    "cases_logprobs": "_extensions.parameters",
    "cases_parameters": "_extensions.parameters",
    "cases_state": "_extensions.state _kit.kv_cache",
    "cases_takeover": "_extensions.quorum.takeover _kit.recovery",
    "cases_verifier": "_core.verify_plane.verifier _old_calls _kit.leader.verifying _core.sampling "
    "_core.session.contracts _core.frames _core.errors",
    "cases_verifier_followers": "_extensions.followers",
    "cases_verify_refusals": "_core.verify_plane.requests _core.errors",
    "cases_voter": "_extensions.quorum.promises _old_calls",
    "hands": "_kit.verifier _kit.drafter _kit.mock",
    "voting": "_kit.leader.voting _kit.client",
}
"""For each old module, those that have its names. The first one that has a name wins."""
RENAMED = {
    "cases_audits": {
        "FEATURES": "AUDIT_FEATURES", "NEEDS": "AUDIT_NEEDS", "judges": "full_audit", "judges_a_part": "partial_audit",
    },
    "cases_client": {"content": "expect_accepted"},
    "cases_client_quorum": {"Circle": "MockGroup", "circle": "mock_group"},
    "cases_drafter": {"settle": "read_until_idle"},
    "cases_join_authority": {"GOOD": "NOT_ADMITTED"},
    "cases_leader": {"solo": "solo_session", "whole": "run_stream", "pace": "delayed_by"},
    "cases_leader_drafters": {"Act": "conformance.live._old_calls:Act"},
    "cases_leader_followers": {
        "FEATURES": "FOLLOWER_FEATURES", "NEEDS": "FOLLOWER_NEEDS", "SLOW": "SLOW_FORWARD_US", "Scene": "FollowerSetup",
        "scene": "start_with_standby",
    },
    "cases_leader_parameters": {
        "WITH_FEATURE": "WITH_PARAMETERS", "without_feature": "open_without_feature", "KNOWS": "WITH_PARAMETERS",
    },
    "cases_leader_verifiers": {"VERDICT": "dsdproto.registry:ErrorCode.VERDICT_INVALID"},
    "cases_liveness": {"MOST_SLOW": "MAX_SLOWDOWN", "quiet": "connect_silent_peer"},
    "cases_lives.voter": {
        "LONG": "LONG_BLOCK_TOKENS", "FOUND_OUT": "END_TIMEOUT_S", "A_MOMENT": "SETTLE_S", "QUIET": "QUIET_S",
        "BOTH": "LEADER_AND_VOTER", "Voting": "VotingScenario", "VoterLife": "VoterScenario",
    },
    "cases_logprobs": {
        "FEATURES": "LOGPROB_FEATURES", "WITH_FEATURE": "WITH_LOGPROBS", "NEEDS": "LOGPROB_NEEDS",
        "without_feature": "logprobs_without_feature", "KNOWS": "WITH_LOGPROBS", "ONE_WORD": "ONE_TOKEN",
        "said": "verdicts_have_logprobs", "own_row": "uses_raw_logits", "handed_on": "logprobs_are_forwarded",
    },
    "cases_parameters": {
        "FEATURES": "PARAMETER_FEATURES", "NEEDS": "PARAMETER_NEEDS", "THE_GRAMMAR": "GRAMMAR_KEYS",
        "asking": "contract_with", "LONG": "PROMPT_TOKENS", "telling": "find_sensitive_session",
        "drafter_takes_them": "drafter_accepts_parameters", "voter_stores_them": "voter_stores_parameters",
    },
    "cases_state": {
        "BLOCK": "BLOCK_TOKENS", "BYTES": "BLOCK_BYTES", "Holding": "CachedSession", "holds": "prefill_and_connect",
        "ask": "send_fetch", "must_hold": "require_blocks", "take": "read_parts", "LONG": "PROMPT_TOKENS",
        "Taken": "Transfer", "taken": "start_transfer",
    },
    "cases_takeover": {"TURN": "TAKEOVER_TIMEOUT_S", "Scene": "TakeoverState", "scene": "prepare_takeover"},
    "cases_verifier_followers": {
        "followed": "expect_followed", "next_of": "next_follow", "follows": "follower_continues_stream",
    },
    "cases_voter": {"founded": "enlist_voter", "with_log": "enlist_with_log"},
    "hands": {
        "VerifierHand": "MockVerifier", "verifier": "mock_verifier", "DrafterHand": "MockDrafter",
        "drafter": "mock_drafter",
    },
    "voting": {"Leading": "LeaderChannel", "Reading": "ResumedClient"},
}  # fmt: skip
"""For each old module, the new name by old name. `MODULE:NAME` is a name in any other module."""


class _Importer(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        name = fullname.removeprefix(PACKAGE)
        if name == fullname or name not in SPLIT:
            return None
        return ModuleSpec(fullname, self, is_package=not SPLIT[name])

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__.removeprefix(PACKAGE)
        found = {}
        for successor in reversed(SPLIT[name].split()):
            contents = vars(importlib.import_module(PACKAGE + successor))
            found.update({key: value for key, value in contents.items() if not key.startswith("__")})
        vars(module).update(found)
        for old, new in RENAMED.get(name, {}).items():
            setattr(module, old, pkgutil.resolve_name(new) if ":" in new else found[new])


def install() -> None:
    """Make the old modules importable, in preference to stale files of another version."""
    sys.meta_path.insert(0, _Importer())
