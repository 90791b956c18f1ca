"""Prefix digests: the SHA-256 hash chain that identifies each prefix of a session's tokens."""

from __future__ import annotations

from hashlib import sha256

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto._images import with_images
from dsdproto.prefix import PrefixChain, PrefixError, common_prefix_length, contract_digest, extend_digest, short_digest
from dsdproto.wire.messages import Image

TOKENS = st.lists(st.integers(0, 2**32 - 1), max_size=12)
SEQUENCE_TYPES = st.sampled_from([list, tuple, np.array])


def naive(contract: bytes, tokens: list[int]) -> bytes:
    digest = sha256(contract).digest()
    for token in tokens:
        digest = sha256(digest + token.to_bytes(4, "big")).digest()
    return digest


@settings(deadline=None, derandomize=True)
@given(st.binary(max_size=40), TOKENS)
def test_every_prefix_has_the_digest_of_the_definition(contract, tokens):
    chain = PrefixChain.for_contract(contract, tokens)
    assert chain.tokens == tuple(tokens) and chain.position == len(chain) == len(tokens)
    for n in range(len(tokens) + 1):
        assert chain.digest_at(n) == naive(contract, tokens[:n])
        assert chain.short_at(n) == naive(contract, tokens[:n])[:16]
        # Both the short and the full digest identify the prefix of length n.
        assert chain.names(n, chain.short_at(n)) and chain.names(n, chain.digest_at(n))
        assert not chain.names(n, bytes(16))
    assert chain.digest == chain.digest_at(len(tokens)) and chain.short == short_digest(chain.digest)


@settings(deadline=None, derandomize=True)
@given(TOKENS, TOKENS, st.data())
def test_truncate_then_extend_discards_the_tail(tokens, more, data):
    n = data.draw(st.integers(0, len(tokens)))
    chain = PrefixChain.for_contract(b"c", tokens)
    chain.truncate(n)
    for token in more:
        chain.append(token)
    assert chain.tokens == tuple(tokens[:n] + more)
    assert chain.digest == naive(b"c", tokens[:n] + more)
    assert chain.tokens_from(n) == tuple(more)


def test_digest_check_rejects_wrong_positions_and_sizes():
    chain = PrefixChain.for_contract(b"c", [1, 2])
    assert not chain.names(3, chain.short) and not chain.names(-1, chain.short)
    assert not chain.names(1, chain.short)
    with pytest.raises(PrefixError, match="16 or 32 bytes, got 8"):
        chain.names(2, chain.digest[:8])


@pytest.mark.parametrize("token", [-1, 2**32, 1.5, "1", None])
def test_a_token_is_a_u32_and_a_bad_one_changes_nothing(token):
    chain = PrefixChain.for_contract(b"c", [1])
    before = chain.digest
    with pytest.raises(PrefixError, match=r"is not an integer in 0..4294967295"):
        chain.append(token)
    with pytest.raises(PrefixError):
        chain.extend([2, token])
    assert chain.tokens == (1,) and chain.digest == before and chain.position == 1


def test_short_digests_cannot_be_extended():
    with pytest.raises(PrefixError, match="only a full one"):
        PrefixChain(contract_digest(b"c")[:16])


def test_positions_are_checked():
    chain = PrefixChain.for_contract(b"c", [1, 2])
    for call in (chain.truncate, chain.digest_at, chain.short_at, chain.tokens_from):
        for position in (-1, 3):
            with pytest.raises(PrefixError, match="outside this chain of 2 tokens"):
                call(position)


def test_last_and_copy():
    chain = PrefixChain.for_contract(b"c")
    with pytest.raises(PrefixError, match="no last token"):
        _ = chain.last
    chain.append(5)
    twin = chain.copy()
    twin.append(6)
    assert (chain.last, twin.last) == (5, 6) and list(chain) == [5]
    assert twin.digest == extend_digest(chain.digest, 6)


@settings(deadline=None, derandomize=True)
@given(TOKENS, TOKENS, TOKENS, SEQUENCE_TYPES, SEQUENCE_TYPES)
def test_common_prefix_length_of_any_sequence_types(shared, tail, other_tail, kind, other_kind):
    one, other = shared + tail, shared + other_tail
    expected = max(n for n in range(min(len(one), len(other)) + 1) if one[:n] == other[:n])
    assert common_prefix_length(kind(one), other_kind(other)) == expected


def test_common_prefix_ends_at_a_different_image():
    def prompt(digest):
        return with_images(range(9), [Image(position=3, height=2, width=2, hidden=8, digest=digest * 32)])

    assert common_prefix_length(prompt(b"a"), list(prompt(b"a"))) == 9
    assert common_prefix_length(prompt(b"a"), prompt(b"b")) == 3
    assert common_prefix_length(prompt(b"a"), range(9)) == 3
