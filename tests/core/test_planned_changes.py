"""What the core allows during a drain or a role change."""

from dataclasses import replace

import pytest

from dsdproto._testing import hello
from dsdproto.effects import CloseLink, LinkUp, Send
from dsdproto.node import NodeMachine
from dsdproto.policy._continuations import CONTINUATION_TIMEOUT_S, Continuations
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import Offers
from tests.support.simulated_cluster import contract


def test_only_the_rest_of_a_closed_response_is_a_continuation():
    first = contract((1, 2), max_tokens=10)
    rest = replace(first, prompt=(1, 2, 3), max_tokens=9)
    continuations = Continuations()
    continuations.closed(1, first, 0.0)
    assert continuations.includes(1, rest, 1.0)
    assert not continuations.includes(2, rest, 1.0)
    assert not continuations.includes(1, rest, CONTINUATION_TIMEOUT_S)
    for other in (first, replace(rest, max_tokens=10), replace(rest, sampling=replace(rest.sampling, seed=12345))):
        assert not continuations.includes(1, other, 1.0)
    continuations.closed(2, first, CONTINUATION_TIMEOUT_S)
    assert len(continuations._closed) == 1


@pytest.mark.parametrize("during_handshake", [False, True])
@pytest.mark.parametrize("missing", [None, Feature.ROLE_CHANGES, Feature.LAYERS])
def test_peer_learns_new_roles_or_has_to_reconnect(during_handshake, missing):
    machine = NodeMachine(hello("me", [Role.DRAFTER]))
    machine.start(0.0)
    up = LinkUp(1, hello("peer", [Role.LEADER]), frozenset(Feature) - {missing}, True, own=machine.hello)
    steps = [lambda: machine.handle(up, 0.0), lambda: machine.declare_roles((3, 4), 0.0)]
    effects = [effect for step in (steps[::-1] if during_handshake else steps) for effect in step()]
    (effect,) = [each for each in effects if isinstance(each, Send | CloseLink)]
    assert isinstance(effect, CloseLink) if missing else effect == Send(1, 0, Offers(models=(), roles=(3, 4)))
