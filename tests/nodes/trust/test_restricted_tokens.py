"""What role-limited join tokens and fleet tokens grant when redeemed at a node's port."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import trio

from dsdproto.errors import PeerError
from dsdproto.identity import JoinToken, spki_of
from dsdproto.registry import Role
from dsdproto.wire.messages import Join, Renew
from reference_nodes.cli.main import main
from reference_nodes.client import open_session
from reference_nodes.joining.handler import JoinHandler, invite
from reference_nodes.joining.join import JoinRefused, join
from reference_nodes.joining.join_service import MAX_WRONG
from reference_nodes.lifecycle.renewal import Renewal, rejoin_if_overdue
from reference_nodes.node import open_node
from reference_nodes.paths import CLIENT_NAME
from reference_nodes.receipts import BadReceipt, check_signatures, receipt_of
from reference_nodes.trust import NodeIdentity, create_identity, issue, load_identity, new_key, renew_identity, utc_now
from reference_nodes.trust.certificates import Expired
from reference_nodes.trust.limits import RoleNotCertified
from reference_nodes.trust.lists import fleet_entry
from reference_nodes.trust.members import founded_alone
from reference_nodes.trust.revoked import read_revoked
from reference_nodes.trust.tokens import TokenPolicy, load_tokens, new_token, store_token
from tests.support.live_nodes import LiveCluster, contract, drafter, in_trio
from tests.support.membership import join_request as request
from tests.support.waiting import until

DRAFTER = frozenset({Role.DRAFTER})
# A reusable token for up to two drafters, whose certificates last 900 s.
FLEET_POLICY = TokenPolicy(DRAFTER, 2, timedelta(seconds=900))


def create_token(testbed: LiveCluster, policy: TokenPolicy, address: str = "a:1", ttl: float = 3000) -> JoinToken:
    token = new_token(testbed.cluster, [address], time.time() + ttl)
    store_token(testbed.cluster, token, policy, time.time())
    return token


def reissue(testbed: LiveCluster, identity: NodeIdentity, **options: Any) -> NodeIdentity:
    return renew_identity(identity, issue(testbed.cluster, spki_of(identity.key.public_key()), "pod", **options))


@pytest.mark.parametrize("scheme", ["", "ws://"])
@in_trio
async def test_drafter_token_works_once_and_renewal_keeps_the_role(tmp_path: Path, scheme: str) -> None:
    testbed, tokens = LiveCluster.create(tmp_path / "first"), list[JoinToken]()
    async with open_node(testbed.config(Role.LEADER)) as first:
        async with trio.open_nursery() as nursery:
            address = f"{scheme}{first.address}"
            nursery.start_soon(
                lambda: invite(testbed.cluster, [address], valid_for=60, on_token=tokens.append, roles=DRAFTER)
            )
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
            assert tokens[0].secret.hex() not in "".join(path.read_text() for path in testbed.home.rglob("terms.json"))
            identity = await join(tokens[0].encode(), tmp_path / "new")
            with pytest.raises(JoinRefused, match=r"used already|not known"):
                await join(tokens[0], tmp_path / "other")
        assert identity.roles == load_identity(tmp_path / "new", CLIENT_NAME).roles == DRAFTER
        assert not load_tokens(testbed.cluster)
        with pytest.raises(
            RoleNotCertified, match=r"joined as drafter, and cannot be verifier.*--roles drafter,verifier"
        ):
            await open_node(testbed.config(Role.VERIFIER, identity=identity)).__aenter__()
        old = reissue(testbed, identity, roles=DRAFTER, lifetime=timedelta(days=3))
        async with open_node(testbed.config(Role.DRAFTER, identity=old, draft=drafter(1), peers=(address,))) as node:
            await until(lambda: node.identity is not old)
            assert node.identity.roles == DRAFTER and not node.identity.expires_soon()


@in_trio
async def test_uncertified_verifier_cannot_link_or_sign(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    testbed = LiveCluster.create(tmp_path)
    monkeypatch.setattr("reference_nodes.node.check_roles", lambda *_: None)
    liar = testbed.config(
        Role.CLIENT, Role.LEADER, Role.VERIFIER, identity=reissue(testbed, testbed.identity(), roles=DRAFTER)
    )
    async with open_node(liar) as node, open_node(testbed.config(Role.LEADER, peers=(str(node.address),))) as leader:
        while "RC-2" not in str(leader.peers.dialing()):
            await leader.peers.wait_for_change()
        assert not leader.links_to() and not node.links_to()
        async with open_session(node, contract(4), receipt=True) as session:
            await session.finish()
    with pytest.raises(BadReceipt, match="not certified as a verifier"):
        check_signatures(receipt_of(session, testbed.cluster.certificate))


def test_fleet_token_has_limits_and_survives_restarts_and_bad_secrets(tmp_path: Path) -> None:
    testbed, key, begin = LiveCluster.create(tmp_path), new_key(), time.time()
    token = create_token(testbed, FLEET_POLICY)

    def join_at(seconds: float, attempt: Join) -> str:
        try:
            joined = JoinHandler(testbed.cluster, lambda: begin + seconds).decide(attempt)
        except PeerError as refusal:
            return refusal.text
        return "in" if joined.client_certificate is None else "with a client"

    handler = JoinHandler(testbed.cluster)
    for _ in range(2 * MAX_WRONG):
        with pytest.raises(PeerError, match="not known here"):
            handler.decide(request(replace(token, secret=bytes(16))))
    assert [join_at(0, request(token, key)), join_at(0, request(token))] == ["in", "in"]
    assert "limit of 2 machine(s)" in join_at(800, request(token))
    assert join_at(800, request(token, key)) == join_at(902, request(token)) == "in"
    assert "limit of 2 machine(s)" in join_at(903, request(token))
    assert "expired" in join_at(3001, request(token))
    assert not founded_alone(testbed.cluster)


def test_single_token_ends_with_its_command_or_five_bad_secrets(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    handler, token = JoinHandler(testbed.cluster), create_token(testbed, TokenPolicy())
    for attempt in (*[replace(token, secret=bytes(16))] * MAX_WRONG, token):
        with pytest.raises(PeerError, match="not known here"):
            handler.decide(request(attempt))
    token = create_token(testbed, TokenPolicy())
    (record,) = load_tokens(testbed.cluster)
    (record.directory / "held").touch()  # as left by a killed command
    with pytest.raises(PeerError, match="not known here"):
        handler.decide(request(token))
    token = create_token(testbed, TokenPolicy())
    (record,) = load_tokens(testbed.cluster)
    (record.directory / "terms.json").write_text("[]")
    with pytest.raises(PeerError, match="see its log"):
        handler.decide(request(token))


@in_trio
async def test_fleet_machine_renews_rejoins_and_is_revoked_with_its_token(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    testbed = LiveCluster.create(tmp_path / "first")
    create_identity(testbed.cluster, testbed.home)

    async def dsdp(*args: str) -> Any:
        assert await trio.to_thread.run_sync(main, [*args, "--home", str(testbed.home), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    async with open_node(testbed.config(Role.LEADER)) as first:
        made = await dsdp("token", "--fleet", "2", "--roles", "drafter", "--advertise", str(first.address))
        identity = await join(made["token"], tmp_path / "pod")
        assert identity.in_fleet and identity.renew_before == timedelta(seconds=450) and not identity.expires_soon()
        options = {"roles": DRAFTER, "fleet": bytes.fromhex(made["fleet"]), "lifetime": timedelta(seconds=900)}
        ended = reissue(testbed, identity, now=utc_now() - timedelta(hours=1), **options)
        assert not (await rejoin_if_overdue(ended, made["token"])).expires_soon()
        due = reissue(testbed, identity, now=utc_now() - timedelta(seconds=500), **options)
        config = testbed.config(Role.DRAFTER, identity=due, draft=drafter(1), peers=(str(first.address),))
        async with open_node(config) as node:
            await until(lambda: node.identity is not due)
            assert node.identity.renew_before == timedelta(seconds=450) and node.identity.roles == DRAFTER
            listed = await dsdp("revoke")
            assert [(each["id"], each["joined"]) for each in listed["fleets"]] == [(made["fleet"], 1)]
            (record,) = load_tokens(testbed.cluster)
            policy_file = (record.directory / "terms.json").rename(tmp_path / "aside")
            attempt = Renew(name="pod", public_key=spki_of(identity.key.public_key()))
            assert Renewal(first, print).take(node.node_id, attempt).certificate is None
            policy_file.rename(record.directory / "terms.json")
        await dsdp("revoke", "--fleet", made["fleet"][:4], "--no-mdns")
        assert set(read_revoked(testbed.cluster.directory).nodes) == {identity.node_id, fleet_entry(made["fleet"])}
        with pytest.raises(JoinRefused, match="not known here"):
            await join(made["token"], tmp_path / "another")


@in_trio
async def test_expiry_error_reports_clock_skew(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path / "first")
    async with open_node(testbed.config(Role.LEADER)) as first:
        with pytest.raises(Expired, match=r"clock is 1\d{3} s ahead"):
            await join(
                create_token(testbed, FLEET_POLICY, str(first.address)),
                tmp_path / "pod",
                clock=lambda: time.time() + 17 * 60,
            )
