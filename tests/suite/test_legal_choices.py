"""The conformance suite does not fail a node for behavior that the specification allows."""

from types import SimpleNamespace

import pytest
import trio

from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.live._core.verify_plane.requests import _too_many
from conformance.live._kit.links import _may_be_a_refusal
from conformance.live._kit.newcomer import NoService
from conformance.live._kit.other_models import UnknownModel
from conformance.runner import Options, Runner
from conformance.verdict import Info, Skipped, Unsupported, Verdict
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Error, ModelOffer, Ping
from tests.support.patched_example import patched_example


def test_verifier_may_accept_the_maximum_tree_size():
    """The suite exceeds a verifier's tree size limit by one node, unless that limit is the protocol's maximum."""

    def request(max_nodes):
        return _too_many(SimpleNamespace(answer=SimpleNamespace(max_nodes=max_nodes), request=list))

    assert len(request(254)) == 255
    with pytest.raises(Info):
        request(255)


def test_verifier_may_omit_its_numeric_profile():
    async def model():
        vocabulary = {"vocabulary_size": 9, "vocabulary_digest": bytes(32)}
        return UnknownModel.of(ModelOffer(role=int(Role.VERIFIER), name="m", max_context=64, **vocabulary))

    with pytest.raises(Unsupported, match="no numeric profile"):
        trio.run(load()["verifier/assign-with-profile"].check, SimpleNamespace(model=model))


def test_a_dialer_may_refuse_a_certificate_with_one_error():
    def error(channel=0, code=ErrorCode.IDENTITY_MISMATCH):
        return encode_message(channel, Error(code=int(code), clause="T-4", text="a key of P-384"))

    refusal, ping = error(), encode_message(0, Ping(sequence=1))
    assert all(_may_be_a_refusal(refusal[:end]) for end in range(len(refusal) + 1))
    others = [ping, ping + refusal, refusal + ping[:1], error(channel=1), error(code=ErrorCode.OVERLOADED), b"\xff" * 9]
    assert not any(map(_may_be_a_refusal, others))


def test_case_is_skipped_if_the_voter_is_at_its_session_limit():
    command = patched_example("live.VoterConfig = partial(live.VoterConfig, max_sessions=1)")
    with ExecAdapter(command) as adapter:
        first, second = (Runner(adapter, Options(seed)).run([load()["voter/promise"]])[0].outcome for seed in (1, 2))
    assert (first.verdict, second.verdict) == (Verdict.PASS, Verdict.SKIP) and "Q-63" in second.reason


@pytest.mark.parametrize("name", ["guesses-beside-a-newcomer", "once-of-two"])
def test_certificate_authority_may_serve_one_joining_node_at_a_time(name):
    """Cases that need two concurrent join connections are skipped if the second one is refused."""
    connections = []

    async def token():
        return "token"

    async def connect(token):
        if connections:
            raise NoService("connection refused")
        connections.append(token)

    with pytest.raises(Skipped, match="one joining node at a time"):
        trio.run(load()[f"join-authority/{name}"].check, SimpleNamespace(token=token, visit=connect))
