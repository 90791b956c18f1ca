"""Decides which cases a role must pass (SPEC.md, 2.4), and which only add evidence."""

from __future__ import annotations

from collections.abc import Collection

from conformance.case import Case
from conformance.case import Rung as SuiteLevel
from conformance.clauses import CORE
from dsdproto.registry import Role

_DEFINING_EXTENSION = {Role.VOTER: "quorum", Role.STAGE: "layers"}
# Names of the functions that an `--exec` adapter computes for test vectors (see IMPLEMENTERS.md), by topic.
_SAMPLING = ("philox", "word", "tables", "fixed", "choose")
_TEST_MODEL = ("tm1_name", "tm1_row", "tm1_stream", "tm1_offer")
_PREFIXES = ("prefix", "contract")
_PARAMETERS = ("parameters", "adjust", "choose_min_p", "legal", "stream", "logprob")
_STATE = ("state_names", "tm1_state", "taker")  # KV cache transfer: block hashes, contents and download.
_REQUIRED = {
    Role.CLIENT: {*_PREFIXES, "vocabulary"},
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
"""No core message has a signature or the text form of a node id. Live cases test how node ids are computed."""
_OPTIONAL = {Role.DRAFTER: {*_SAMPLING, *_TEST_MODEL, "siblings", "score"}, Role.VOTER: {"turn"}}
"""A drafter may use any model and method (clause D-11), and a voter without a leader never takes over."""
_NOT_COMMON = _ALWAYS_OPTIONAL.union(*_REQUIRED.values(), *_OPTIONAL.values())
"""Every role needs the remaining verbs and functions, such as `decode` and `negotiate`."""


def documents_of(role: Role) -> set[str]:
    """Return the documents that every node with this role must implement."""
    return {CORE, _DEFINING_EXTENSION.get(role, CORE)}


def binds(case: Case, role: Role) -> bool:
    """Return whether a node with this role must pass the case if it implements the case's document."""
    if case.rung >= SuiteLevel.LIVE:  # From this level on, a case tests a running node in one role.
        return case.role is role
    return _has_role(case, role) and _NOT_COMMON.intersection(case.needs) <= _REQUIRED[role]


def is_required(case: Case, role: Role) -> bool:
    """Return whether the case is part of the role's verdict."""
    return binds(case, role) and case.document in documents_of(role)


def adds_evidence(case: Case, role: Role, supports: Collection[str]) -> bool:
    """Return whether the case tests the role through an optional verb or function that is in ``supports``."""
    optional = _ALWAYS_OPTIONAL | _OPTIONAL.get(role, set())
    offered = all(need in optional and need in supports for need in case.needs)
    return case.rung < SuiteLevel.LIVE and _has_role(case, role) and offered


def _has_role(case: Case, role: Role) -> bool:
    return not case.vector_roles or role in case.vector_roles
