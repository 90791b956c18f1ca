"""Decides which conformance cases are mandatory for a role (SPEC.md, 2.4), and which are optional.

Cases that check test vectors are classified by the functions that they call in the implementation's test adapter.
"""

from __future__ import annotations

from collections.abc import Collection

from conformance.case import Case
from conformance.case import Rung as SuiteLevel
from conformance.clauses import CORE
from dsdproto.registry import Role

_DEFINING_EXTENSION = {Role.VOTER: "quorum", Role.STAGE: "layers"}
# Names of the functions that an `--exec` adapter computes for test vectors (see IMPLEMENTERS.md), by topic.
_SAMPLING = ("philox", "word", "tables", "fixed", "choose")  # RNG, fixed-point arithmetic and token choice.
_TEST_MODEL = ("tm1_name", "tm1_row", "tm1_stream", "tm1_offer")  # TM-1, the spec's synthetic model.
_PREFIXES = ("prefix", "contract")
_PARAMETERS = ("parameters", "adjust", "choose_min_p", "legal", "stream", "logprob")  # Sampling options and grammars.
_STATE = ("state_names", "tm1_state", "taker")  # KV cache transfer: block hashes, contents and download.
_REQUIRED = {
    Role.CLIENT: {*_PREFIXES, "vocabulary"},
    # The last three cover consensus: leader rotation, majority commit and log recovery.
    Role.LEADER: {*_PREFIXES, "trie", "check_propose", "check_verdict", "turn", "committed", "adopt"},
    Role.DRAFTER: {*_PREFIXES, "vocabulary", "drafter"},
    Role.VERIFIER: {
        *(*_PREFIXES, *_SAMPLING, *_TEST_MODEL, *_PARAMETERS, *_STATE),
        *("vocabulary", "verdict", "check_verify", "tm1_layers"),
    },
    Role.VOTER: {*_PREFIXES, "voter"},
    Role.STAGE: {"vocabulary", "tm1_layers"},
}
"""The adapter functions of each role. Those of an extension count only for that extension."""
_ALWAYS_OPTIONAL = {"replay", "checked", "node_id", "read_node_id", "statement", "sign", "verify_signature"}
"""Functions that no role needs: no core message has a signature or the text form of a node id, and cases with a
running node already test how node ids are computed."""
_OPTIONAL = {Role.DRAFTER: {*_SAMPLING, *_TEST_MODEL, "siblings", "score"}, Role.VOTER: {"turn"}}
"""Optional functions by role. A drafter may use any model and method (clause D-11), and a voter without the leader
role never takes over a session."""
_NOT_COMMON = _ALWAYS_OPTIONAL.union(*_REQUIRED.values(), *_OPTIONAL.values())
"""All functions listed above. Every role needs the unlisted adapter requests, such as `decode` and `negotiate`."""


def documents_of(role: Role) -> set[str]:
    """Return the parts of the spec (core and extensions) that every node with this role must implement."""
    return {CORE, _DEFINING_EXTENSION.get(role, CORE)}


def applies_to_role(case: Case, role: Role) -> bool:
    """Return whether a node with this role must pass the case if it implements that part of the spec."""
    if case.rung >= SuiteLevel.LIVE:  # From this level on, a case tests a running node in one role.
        return case.role is role
    return _has_role(case, role) and _NOT_COMMON.intersection(case.needs) <= _REQUIRED[role]


def is_required(case: Case, role: Role) -> bool:
    """Return whether the case must pass for a node to conform in this role."""
    return applies_to_role(case, role) and case.document in documents_of(role)


def is_supported_optional(case: Case, role: Role, supports: Collection[str]) -> bool:
    """Return whether the case tests the role only through optional adapter requests that are in ``supports``."""
    optional = _ALWAYS_OPTIONAL | _OPTIONAL.get(role, set())
    offered = all(need in optional and need in supports for need in case.needs)
    return case.rung < SuiteLevel.LIVE and _has_role(case, role) and offered


def _has_role(case: Case, role: Role) -> bool:
    return not case.vector_roles or role in case.vector_roles
