"""Validate a leader's requests to a verifier: ASSIGN against the model, VERIFY and FOLLOW against the session."""

from __future__ import annotations

from typing import Protocol

from dsdproto._images import check_images
from dsdproto.errors import PeerError
from dsdproto.prefix import PrefixChain
from dsdproto.registry import ErrorCode, Finish, Method, Scope
from dsdproto.session import (
    chain_of,
    check_engine,
    check_method,
    check_siblings,
    check_token_ids,
    check_vocabulary,
    finish_at,
    finish_of,
    parameters_of,
    parents_of,
    tree_depth,
)
from dsdproto.wire.messages import Assign, Contract, Follow, ModelOffer, Verify
from dsdproto.wire.parameters import Parameters


class SessionView(Protocol):
    """The session state that VERIFY and FOLLOW are validated against."""

    contract: Contract
    chain: PrefixChain
    """verified prefix as of the last VERDICT"""
    round: int
    """round number of the last VERIFY"""


def check_target(assign: Assign, offer: ModelOffer, *methods: Method) -> None:
    """Raise PeerError if ASSIGN does not match this target or its supported ``methods`` (clauses S-3 to S-6)."""
    contract = assign.contract
    check_vocabulary(contract, offer, "verifier")
    check_method(contract, *methods)
    for wanted in (contract.model, assign.model):
        if wanted and wanted != offer.name:
            raise PeerError(
                ErrorCode.MODEL_UNAVAILABLE, "S-5", f"model {wanted!r} asked for, this verifier has {offer.name!r}"
            )
    if contract.profile is not None and contract.profile != offer.profile:
        raise PeerError(
            ErrorCode.PROFILE_MISMATCH,
            "S-6",
            f"the session needs output bit-exact with numeric profile {contract.profile.hex()[:16]}; this verifier has "
            f"{(offer.profile or b'').hex()[:16]} ({offer.profile_text})",
        )
    check_images(contract, offer)


def check_parameters(contract: Contract, offer: ModelOffer) -> Parameters | None:
    """Return the contract's parameters beyond its Sampling, or None if it has none that affect the output.

    Raises PeerError for parameters that this verifier does not support (clauses S-PAR-1, S-PAR-4).
    """
    parameters = parameters_of(contract)
    check_engine(parameters, offer)
    return parameters


def prefix_of(assign: Assign, max_context: int) -> PrefixChain:
    """Return the verified prefix in ASSIGN. Raises PeerError if it cannot be extended (clauses S-7, V-1, V-9)."""
    contract = assign.contract
    check_token_ids(assign.committed, contract, "ASSIGN.committed", "V-1")
    chain = chain_of(contract, assign.committed)
    if chain.position >= max_context:
        raise PeerError(
            ErrorCode.CONTEXT_TOO_LONG,
            "S-7",
            f"the prefix has {chain.position} tokens, this verifier's context holds {max_context} and one must be free",
        )
    stopped = not set(contract.stop_tokens).isdisjoint(assign.committed)  # also where tokens follow the stop token
    finish = Finish.STOP_TOKEN if stopped else finish_of(contract, chain, max_context)
    if finish is not None:
        raise PeerError(
            ErrorCode.CONTRACT_INVALID,
            "V-9",
            f"nothing to verify: generation has ended already ({finish.name}) after {len(assign.committed)} tokens",
        )
    return chain


def audited_prefix(assign: Assign, start: int, max_context: int) -> PrefixChain:
    """Return the tokens to audit from position ``start``. They may include the end of the stream. Raises PeerError if
    they continue past it (clause V-25).
    """
    contract = assign.contract
    check_token_ids(assign.committed, contract, "ASSIGN.committed", "V-1")
    chain, prompt = chain_of(contract, assign.committed), len(contract.prompt)
    if chain.position > max_context:
        text = f"the audited sequence has {chain.position} tokens, this verifier's context holds {max_context}"
        raise PeerError(ErrorCode.CONTEXT_TOO_LONG, "S-7", text)
    if not prompt <= start < chain.position or not assign.follow:
        text = (
            f"invalid audit request: ASSIGN must set `follow` (got {assign.follow}), and the audit start ({start}) "
            f"must be within the output, positions {prompt} to {chain.position}"
        )
        raise PeerError(ErrorCode.CONTRACT_INVALID, "V-25", text)
    for position, token in enumerate(assign.committed[:-1], start=prompt + 1):
        finish = finish_at(contract, position, token, max_context)
        if finish is not None:
            text = f"invalid audit: the tokens continue past position {position}, where generation ends ({finish.name})"
            raise PeerError(ErrorCode.CONTRACT_INVALID, "V-25", text)
    return chain


def check_verify(verify: Verify, session: SessionView, max_nodes: int, max_context: int) -> None:
    """Raise PeerError for a wrong round number, a wrong prefix or an invalid tree (clauses V-2, V-4, V-5)."""
    if verify.round != session.round + 1:
        raise PeerError(
            ErrorCode.MESSAGE_INVALID,
            "V-2",
            f"VERIFY has round number {verify.round}, but the next round is {session.round + 1}",
            scope=Scope.SESSION,
        )
    if (verify.position, verify.base) != (session.chain.position, session.chain.short):
        raise PeerError(
            ErrorCode.PREFIX_UNKNOWN,
            "V-4",
            f"VERIFY extends prefix {verify.base.hex()[:16]} at position {verify.position}, but this verifier has "
            f"{session.chain.short.hex()[:16]} at {session.chain.position}; ASSIGN the session again",
        )
    if len(verify.tokens) > max_nodes:
        text = f"VERIFY has {len(verify.tokens)} draft tokens, but ASSIGNED allowed at most {max_nodes}"
        raise PeerError(ErrorCode.PROPOSAL_INVALID, "V-5", text)
    check_token_ids(verify.tokens, session.contract, "VERIFY.tokens", "V-5")
    check_siblings(verify.tokens, parents_of(verify.tokens, verify.parents), "VERIFY", "V-5")
    depth = tree_depth(verify.tokens, verify.parents)
    if verify.position + depth > max_context:
        raise PeerError(
            ErrorCode.PROPOSAL_INVALID,
            "V-5",
            f"a draft path reaches position {verify.position + depth}, but the context holds only {max_context}",
        )


def check_follow(follow: Follow, session: SessionView, max_context: int) -> None:
    """Raise PeerError for a wrong prefix, or for tokens that are invalid or end the stream (clause V-14)."""
    if (follow.position, follow.base) != (session.chain.position, session.chain.short):
        raise PeerError(
            ErrorCode.PREFIX_UNKNOWN,
            "V-14",
            f"FOLLOW extends prefix {follow.base.hex()[:16]} at position {follow.position}, but this verifier has "
            f"{session.chain.short.hex()[:16]} at {session.chain.position}; ASSIGN the session again",
        )
    check_token_ids(follow.tokens, session.contract, "FOLLOW.tokens", "V-14", ErrorCode.ADVANCE_INVALID)
    for position, token in enumerate(follow.tokens, start=follow.position + 1):
        finish = finish_at(session.contract, position, token, max_context)
        if finish is not None:
            text = f"FOLLOW must not include the token that ends generation ({finish.name}, position {position})"
            raise PeerError(ErrorCode.ADVANCE_INVALID, "V-14", text)
