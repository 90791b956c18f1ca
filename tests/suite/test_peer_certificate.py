"""A peer's certificate stays readable after its TLS connection has failed."""

import random

import pytest
import trio
import trio.testing

from conformance.case import load
from conformance.live._kit.hello import hello_of
from conformance.live._kit.joining import Line
from conformance.live._kit.peer import Peer
from conformance.reach.pki import Authority
from conformance.trial import Trial
from dsdproto.wire.messages import Joined
from reference_nodes.network.tls import peer_certificate
from reference_nodes.network.tls_stream import TlsStream


def test_a_connection_that_is_cut_keeps_its_certificates():
    authority = Authority.new()
    node = authority.identity("node")
    suite = authority.identity("suite")
    trial = Trial(next(iter(load())), seed=1)

    async def main():
        near, far = trio.testing.memory_stream_pair()
        client = trio.SSLStream(near, suite.context(False), server_hostname="dsdp.internal")
        server = TlsStream(far, node.context(True), server_side=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.do_handshake)
            nursery.start_soon(server.do_handshake)
        peer = Peer("peer", trial, client, suite, hello_of(suite, random.Random(1), ()))
        join_connection = Line("line", trial, client, Joined)
        await near.send_eof()
        await far.send_eof()
        for stream in (client, server):
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
        assert peer.peer_id == node.node_id
        assert join_connection.certificate == node.certificate
        assert peer_certificate(server) == suite.certificate

    trio.run(main)
