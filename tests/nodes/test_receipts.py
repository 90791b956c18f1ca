"""Receipts, the signed records of responses, verify for any drafters and verifiers. Tampering is detected."""

from __future__ import annotations

import copy
import json
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from dsdproto.errors import DsdpError
from dsdproto.identity import node_id_text, stretch_payload
from dsdproto.registry import CommitProfile, ErrorCode, Feature, Role
from dsdproto.roles.client import Completed, Failed
from dsdproto.roles.leader import LeaderConfig
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.session import chain_of
from dsdproto.wire.messages import Contract, Propose, Stretch, Verdict
from reference_nodes.cli.main import main
from reference_nodes.client import open_session
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.receipts import BadReceipt, CannotCheck, Receipt, check_signatures, receipt_of, replay
from reference_nodes.runtime.offers import LoadedTarget, load_verifier
from reference_nodes.sessions import SessionFailed
from reference_nodes.trust import cluster_id_of
from reference_nodes.trust.receipt_signer import NodeNotary
from tests.core.contracts import CYCLIC_GRAMMAR, constrained, contract_with, image, sent_messages, with_pictures
from tests.support.live_nodes import TARGET as LIVE
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.live_nodes import contract as asked_live
from tests.support.simulated_cluster import TARGET, VOCABULARY_DIGEST, Cluster, contract

OLD_FEATURES = frozenset(int(feature) for feature in Feature) - {Feature.RECEIPTS}
SAMPLED_CONTRACT = contract(max_tokens=150, temperature=1.0)


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


@pytest.fixture(scope="module")
def target() -> LoadedTarget:
    """The simulated clusters' model, whose vocabulary has a synthetic name."""
    loaded = load_verifier(f"tm-1:{TARGET}")
    return replace(loaded, offer=replace(loaded.offer, vocabulary_digest=VOCABULARY_DIGEST))


def receipt(
    cluster: Cluster, session: bytes, session_contract: Contract, target: LoadedTarget, testbed: LiveCluster
) -> Receipt:
    """Return a finished session's receipt, after a round trip through its file format."""
    end = cluster.check(session, session_contract)
    tokens, offer = tuple(cluster.streams[session]), target.offer
    assert end.receipt is not None and offer.profile is not None and offer.profile_text is not None
    made = Receipt(
        session_contract,
        tokens,
        offer.name,
        offer.profile,
        offer.profile_text,
        end.receipt,
        testbed.cluster.certificate,
    )
    assert Receipt.parse(made.document()) == made
    return made


def signer_options(testbed: LiveCluster, target: LoadedTarget) -> dict[str, Any]:
    return {"notary": NodeNotary(testbed.identity()), "profile": target.offer.profile}


@pytest.fixture(scope="module")
def valid_receipt(testbed: LiveCluster, target: LoadedTarget) -> Receipt:
    """A receipt with two verifiers: the first crashes midway, and its follower takes over."""
    cluster = Cluster()
    cluster.leader_node()
    for name in ("one", "two"):
        cluster.target(name, leads=False, **signer_options(testbed, target))
        cluster.world.connect("leader", name, 0.001)
    session = cluster.open(SAMPLED_CONTRACT, leader="leader", followers=1, receipt=True)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 70)
    cluster.world.crash(sent_messages(cluster, Verdict)[-1][0])
    cluster.finish(session)
    return receipt(cluster, session, SAMPLED_CONTRACT, target, testbed)


def test_tokens_of_a_dead_verifier_are_signed(valid_receipt: Receipt, target: LoadedTarget) -> None:
    one, two = check_signatures(valid_receipt)
    assert (one.first, two.first, two.last) == (1, one.last + 1, 150) and one.last > 70
    assert one.node_id != two.node_id
    assert replay(valid_receipt, target) is None


@pytest.mark.usual("agreements2-3-1.0", "agreements0-1-0.0")
@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize(("agreements", "width"), [((), 1), ((0.8,), 1), ((0.6, 0.6), 3)])
def test_receipt_verifies_with_any_drafter(
    agreements: tuple[float, ...], width: int, temperature: float, testbed: LiveCluster, target: LoadedTarget
) -> None:
    cluster = Cluster(leader=LeaderConfig(width=width))
    cluster.target(**signer_options(testbed, target))
    for number, agreement in enumerate(agreements, start=1):
        cluster.drafter(f"drafter{number}", agreement, number=number)
    penalties = parameters_from_floats(presence=1.0, bias={9: 5}, min_p=0.05)
    for session_contract in (
        contract(max_tokens=80, temperature=temperature),
        contract_with(penalties, max_tokens=70, temperature=temperature),
        contract_with(constrained(CYCLIC_GRAMMAR), max_tokens=70, temperature=temperature),
    ):
        session = cluster.open(session_contract, receipt=True)
        cluster.finish(session)
        made = receipt(cluster, session, session_contract, target, testbed)
        assert len(check_signatures(made)) == 1
        assert replay(made, target) is None
    assert (width > 1) == any(message.parents is not None for _, message in sent_messages(cluster, Propose))


def test_many_tokens_are_checked_in_one_forward(valid_receipt: Receipt, target: LoadedTarget) -> None:
    before = target.backend.counters.forwards
    assert replay(valid_receipt, target) is None
    assert target.backend.counters.forwards - before <= 1 + 150 // 63 + 1


def tamper(document: dict[str, Any], rng: random.Random) -> str:
    """Make one random change to a receipt, and return its description."""
    request, signed = document["contract"], rng.choice(document["signed"])
    other = 1 + rng.randrange(500)

    def flip(text: str) -> str:
        data = bytearray.fromhex(text)
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        return data.hex()

    def token(tokens: list[int]) -> None:
        index = rng.randrange(len(tokens))
        tokens[index] = (tokens[index] + other) % 512

    def certificate() -> None:
        data = bytearray(x509.load_pem_x509_certificate(signed["certificate"].encode()).public_bytes(Encoding.DER))
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        signed["certificate"] = x509.load_der_x509_certificate(bytes(data)).public_bytes(Encoding.PEM).decode()

    changes: dict[str, Callable[[], object]] = {
        "token": lambda: token(document["tokens"]),
        "prompt": lambda: token(request["prompt"]),
        "seed": lambda: request["sampling"].update(seed=request["sampling"]["seed"] + other),
        "temperature": lambda: request["sampling"].update(temperature=65536 + other),
        "top_k": lambda: request["sampling"].update(top_k=other),
        "max_tokens": lambda: request.update(max_tokens=150 + other),
        "parameters": lambda: request.update(parameters="a10a" + f"19{other + 256:04x}"),
        "signature": lambda: signed.update(signature=flip(signed["signature"])),
        "signed_at": lambda: signed.update(signed_at=signed["signed_at"] + other),
        "position": lambda: signed.update(position=signed["position"] - other),
        "profile": lambda: document.update(profile=flip(document["profile"])),
        "certificate": certificate,
        "end": lambda: document["tokens"].pop(),
        "signer": lambda: document["signed"].remove(signed),
    }
    what = rng.choice(sorted(changes))
    changes[what]()
    return what


def test_no_change_goes_unnoticed(valid_receipt: Receipt) -> None:
    """No model is needed, because signatures cover every field."""
    rng, whole, tried = random.Random(7), valid_receipt.document(), set()
    for _ in range(400):
        document = copy.deepcopy(whole)
        try:
            what = tamper(document, rng)
        except ValueError:
            continue  # no certificate at all
        tried.add(what)
        with pytest.raises(DsdpError):
            check_signatures(Receipt.parse(document))
            pytest.fail(f"{what} was changed, and nobody noticed")
    assert len(tried) == 14


def test_a_verifier_that_lies_and_signs_is_found_by_the_model(
    valid_receipt: Receipt, target: LoadedTarget, testbed: LiveCluster
) -> None:
    rng, notary = random.Random(3), NodeNotary(testbed.identity())
    for _ in range(12):
        tokens, index = list(valid_receipt.tokens), rng.randrange(len(valid_receipt.tokens))
        tokens[index] = (tokens[index] + 1 + rng.randrange(500)) % 512
        chain = chain_of(SAMPLED_CONTRACT, tuple(tokens))
        payload = stretch_payload(
            chain.digest_at(0), valid_receipt.profile, len(SAMPLED_CONTRACT.prompt), chain.position, chain.digest
        )
        signed_at, signature = notary.sign(payload)
        stretch = Stretch(
            certificate=notary.certificate, position=chain.position, signed_at=signed_at, signature=signature
        )
        lie = replace(valid_receipt, tokens=tuple(tokens), stretches=(stretch,))
        assert len(check_signatures(lie)) == 1
        found = replay(lie, target)
        assert found is not None
        assert (found.number, found.answered, found.own) == (index + 1, tokens[index], valid_receipt.tokens[index])
        assert found.margin > 0


def test_certificate_of_another_cluster_is_rejected(valid_receipt: Receipt, tmp_path: Path) -> None:
    other = LiveCluster.create(tmp_path)
    assert cluster_id_of(other.cluster.certificate) != cluster_id_of(valid_receipt.authority)
    with pytest.raises(BadReceipt, match="was not issued by the cluster's certificate authority"):
        check_signatures(replace(valid_receipt, authority=other.cluster.certificate))


def test_other_profile_is_reported_as_unchecked(valid_receipt: Receipt, target: LoadedTarget) -> None:
    with pytest.raises(CannotCheck, match="another numeric profile"):
        replay(valid_receipt, replace(target, offer=load_verifier("tm-1:v=512,s=8").offer))
    inexact = replace(
        valid_receipt, profile_text=valid_receipt.profile_text + "promise=same tokens in practice, not bit-identical\n"
    )
    with pytest.raises(CannotCheck, match="does not guarantee bit-identical"):
        replay(inexact, target)


# ---------------------------------------------------------------- sessions


def failure(cluster: Cluster, session: bytes) -> Failed:
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Failed)
    return end


def test_verifier_without_signing_is_not_selected(testbed: LiveCluster, target: LoadedTarget) -> None:
    cluster = Cluster()
    cluster.leader_node()
    cluster.target("old", leads=False, profile=signer_options(testbed, target)["profile"])
    cluster.world.connect("leader", "old", 0.001, features=OLD_FEATURES)
    end = failure(cluster, cluster.open(SAMPLED_CONTRACT, leader="leader", receipt=True))
    assert (end.code, end.clause) == (ErrorCode.PARAMETERS_UNSUPPORTED, "S-24")
    cluster.target("new", leads=False, **signer_options(testbed, target))
    cluster.world.connect("leader", "new", 0.001)
    session = cluster.open(SAMPLED_CONTRACT, leader="leader", receipt=True)
    cluster.finish(session)
    assert {name for name, _ in sent_messages(cluster, Verdict)} == {"new"}
    assert replay(receipt(cluster, session, SAMPLED_CONTRACT, target, testbed), target) is None


def test_receipts_are_unsupported_under_quorum() -> None:
    cluster = Cluster()
    cluster.target(votes=True)
    end = failure(cluster, cluster.open(contract(commit=CommitProfile.QUORUM), receipt=True))
    assert (end.code, end.clause) == (ErrorCode.COMMIT_PROFILE_UNSUPPORTED, "S-24")


def test_signing_is_opt_in(testbed: LiveCluster, target: LoadedTarget) -> None:
    cluster = Cluster()
    cluster.target(**signer_options(testbed, target))
    session = cluster.open(SAMPLED_CONTRACT)
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Completed) and end.receipt is None
    assert {verdict.signature for _, verdict in sent_messages(cluster, Verdict)} <= {None}


# ---------------------------------------------------------------- end to end


@in_trio
async def test_command_verifies_a_session_receipt(
    testbed: LiveCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    request, file = asked_live(60, 0.8), tmp_path / "receipt.json"
    async with (
        open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader,
        open_node(testbed.config(Role.CLIENT, host=None, peers=(str(leader.address),))) as client,
        open_session(client, request, receipt=True) as session,
    ):
        await session.finish()
        signer = leader.node_id
    document = receipt_of(session, testbed.cluster.certificate).document()
    command = ["check", str(file), "--home", str(tmp_path), "--json"]

    file.write_text(json.dumps(document))
    assert main(command) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["same"], found["tokens"], found["own_cluster"]) == (True, 60, None)
    assert [(each["node"], each["last"]) for each in found["signed"]] == [(node_id_text(signer), 60)]
    assert main(command[:-1]) == 0
    assert "the same: " in capsys.readouterr().out

    document["tokens"][30] += 1
    file.write_text(json.dumps(document))
    assert main(command) == 1
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "bad-receipt"


@in_trio
async def test_a_node_without_a_key_signs_nothing() -> None:
    config = NodeConfig(roles=(Role.LEADER, Role.VERIFIER, Role.CLIENT), target=LIVE, plain_loopback=True, host=None)
    async with open_node(config) as node, open_session(node, asked_live(5), receipt=True) as session:
        with pytest.raises(SessionFailed, match="cannot sign receipts"):
            await session.finish()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [(["--commit", "quorum"], "requires --commit solo"), (["--prompts", "many.txt"], "for one prompt")],
)
def test_missing_receipt_support_is_reported_first(
    arguments: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prompt = [] if "--prompts" in arguments else ["Hi"]
    assert main(["run", *prompt, "--receipt", str(tmp_path / "x.json"), *arguments]) == 2
    assert message in capsys.readouterr().err


def test_receipt_includes_image_rows(testbed, target):
    cluster = Cluster()
    cluster.target(**signer_options(testbed, target))
    session_contract = with_pictures(image(1), image(2, 120), temperature=1.0)
    session = cluster.open(session_contract, receipt=True)
    cluster.finish(session)
    document = json.loads(json.dumps(receipt(cluster, session, session_contract, target, testbed).document()))
    parsed = Receipt.parse(document)
    assert len(check_signatures(parsed)) == 1
    assert replay(parsed, target) is None
    for rows in ("", "AAAA" + document["image_rows"][4:]):
        with pytest.raises(BadReceipt):
            Receipt.parse(document | {"image_rows": rows})
