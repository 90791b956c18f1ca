"""Whether what a leader asks of a verifier is right: ASSIGN against the model, VERIFY against the session."""

from __future__ import annotations

from typing import Protocol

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


class Asked(Protocol):
    """A session, as VERIFY is compared with it."""

    contract: Contract
    chain: PrefixChain
    """up to the last VERDICT"""
    round: int
    """of the last VERIFY"""


def check_target(assign: Assign, offer: ModelOffer, *methods: Method) -> None:
    """Refuse a session that is not for this target (clauses S-3 to S-6). ``methods``: those that it has."""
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
            f"numeric profile {contract.profile.hex()[:16]} asked for, this verifier has "
            f"{(offer.profile or b'').hex()[:16]} ({offer.profile_text})",
        )


def check_parameters(contract: Contract, offer: ModelOffer) -> Parameters | None:
    """What the contract asks for beyond its Sampling; None: nothing that changes a token.

    Refuses what this verifier would have to leave out (clauses S-PAR-1, S-PAR-4).
    """
    asked = parameters_of(contract)
    check_engine(asked, offer)
    return asked


def prefix_of(assign: Assign, max_context: int) -> PrefixChain:
    """The verified prefix that ASSIGN names. Refuses one that cannot go on (clauses S-7, V-1, V-9)."""
    contract = assign.contract
    check_token_ids(assign.committed, contract, "ASSIGN.committed", "V-1")
    chain = chain_of(contract, assign.committed)
    if chain.position >= max_context:
        raise PeerError(
            ErrorCode.CONTEXT_TOO_LONG,
            "S-7",
            f"the prefix has {chain.position} tokens, this verifier's context holds {max_context} "
            "and one must be free",
        )
    stopped = not set(contract.stop_tokens).isdisjoint(assign.committed)  # also where tokens follow the stop token
    finish = Finish.STOP_TOKEN if stopped else finish_of(contract, chain, max_context)
    if finish is not None:
        raise PeerError(
            ErrorCode.CONTRACT_INVALID,
            "V-9",
            f"the stream has ended already ({finish.name}) with the {len(assign.committed)} committed tokens",
        )
    return chain


def audited_prefix(assign: Assign, start: int, max_context: int) -> PrefixChain:
    """Text that is to be judged from position ``start`` on: it may end the stream, but not go on behind its end (clause
    V-25).
    """
    contract = assign.contract
    check_token_ids(assign.committed, contract, "ASSIGN.committed", "V-1")
    chain, prompt = chain_of(contract, assign.committed), len(contract.prompt)
    if chain.position > max_context:
        text = f"the text has {chain.position} tokens, this verifier's context holds {max_context}"
        raise PeerError(ErrorCode.CONTEXT_TOO_LONG, "S-7", text)
    if not prompt <= start < chain.position or not assign.follow:
        text = f"an audit with `follow` {assign.follow}, from position {start} on, of {prompt} to {chain.position}"
        raise PeerError(ErrorCode.CONTRACT_INVALID, "V-25", text)
    for position, token in enumerate(assign.committed[:-1], start=prompt + 1):
        finish = finish_at(contract, position, token, max_context)
        if finish is not None:
            text = f"the stream ends ({finish.name}) at position {position}, and the text to be judged goes on"
            raise PeerError(ErrorCode.CONTRACT_INVALID, "V-25", text)
    return chain


def check_verify(verify: Verify, session: Asked, max_nodes: int, max_context: int) -> None:
    """Refuse a round out of turn, another prefix, and trees that cannot be verified (clauses V-2, V-4, V-5)."""
    if verify.round != session.round + 1:
        raise PeerError(
            ErrorCode.MESSAGE_INVALID,
            "V-2",
            f"round {verify.round} after round {session.round}; it counts up by one",
            scope=Scope.SESSION,
        )
    if (verify.position, verify.base) != (session.chain.position, session.chain.short):
        raise PeerError(
            ErrorCode.PREFIX_UNKNOWN,
            "V-4",
            f"base {verify.base.hex()[:16]} at position {verify.position} is not this verifier's prefix, "
            f"{session.chain.short.hex()[:16]} at {session.chain.position}; ASSIGN the session anew",
        )
    if len(verify.tokens) > max_nodes:
        raise PeerError(
            ErrorCode.PROPOSAL_INVALID, "V-5", f"{len(verify.tokens)} nodes; ASSIGNED allowed {max_nodes}"
        )
    check_token_ids(verify.tokens, session.contract, "VERIFY.tokens", "V-5")
    check_siblings(verify.tokens, parents_of(verify.tokens, verify.parents), "VERIFY", "V-5")
    depth = tree_depth(verify.tokens, verify.parents)
    if verify.position + depth > max_context:
        raise PeerError(
            ErrorCode.PROPOSAL_INVALID,
            "V-5",
            f"a path reaches position {verify.position + depth}, the context holds {max_context}",
        )


def check_follow(follow: Follow, session: Asked, max_context: int) -> None:
    """Refuse another prefix, and tokens that no session can go on from (clause V-14)."""
    if (follow.position, follow.base) != (session.chain.position, session.chain.short):
        raise PeerError(
            ErrorCode.PREFIX_UNKNOWN,
            "V-14",
            f"base {follow.base.hex()[:16]} at position {follow.position} is not this verifier's prefix, "
            f"{session.chain.short.hex()[:16]} at {session.chain.position}; ASSIGN the session anew",
        )
    check_token_ids(follow.tokens, session.contract, "FOLLOW.tokens", "V-14", ErrorCode.ADVANCE_INVALID)
    for position, token in enumerate(follow.tokens, start=follow.position + 1):
        finish = finish_at(session.contract, position, token, max_context)
        if finish is not None:
            text = f"the stream ends ({finish.name}) at position {position}: there is nothing to follow"
            raise PeerError(ErrorCode.ADVANCE_INVALID, "V-14", text)
