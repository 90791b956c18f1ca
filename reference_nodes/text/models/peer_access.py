"""Reach linked peers on their `dsdp-weights/1` connections, for a tokenizer or an image encoder."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import partial

from dsdpmodels.files._peers import use_peers
from dsdproto.registry import Feature, Role
from reference_nodes.addresses import peer_address
from reference_nodes.network.link import Link
from reference_nodes.network.weights.client import Address, find_sources
from reference_nodes.running import Node


def addresses_of(node: Node, link: Link) -> list[Address]:
    """Return where a linked peer listens, starting with an address that is known to work."""
    texts = (link.address, *link.listens) if link.dialer else link.listens
    return list(dict.fromkeys([*filter(None, map(peer_address, texts)), *node.peers.addresses(link.peer_id)]))


def download_from_peers(node: Node) -> AbstractContextManager[None]:
    """Within the block, try the linked verifiers for a missing tokenizer. A ``dsdp up`` node always does."""
    if node.identity is None or node.config.upkept:
        return nullcontext()
    links = [link for link in node.links_to(Role.VERIFIER) if Feature.WEIGHTS in link.features]
    addresses = [address for link in links for address in addresses_of(node, link)[:1]]
    return use_peers(partial(find_sources, node.identity, addresses))
