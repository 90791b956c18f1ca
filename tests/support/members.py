"""Identities that are limited to roles, and nodes that use them."""

from dsdproto.identity import spki_of
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.trust import issue, new_key, save_identity


def restricted_identity(testbed, *roles):
    """Return an identity as `dsdp token --roles` and `dsdp join` leave it."""
    testbed.num_identities += 1
    key, name = new_key(), f"member-{testbed.num_identities:05}"
    certificate = issue(testbed.cluster, spki_of(key.public_key()), name, roles=frozenset(roles))
    return save_identity(testbed.home / name, "default", key, certificate, testbed.cluster.certificate)


async def join(stack, testbed, address, *roles, **options):
    """Start a node that is limited to ``roles``, and return it once it has a link to ``address``."""
    identity = options.pop("identity", None) or restricted_identity(testbed, *roles)
    config = NodeConfig(roles=roles, identity=identity, host=None, peers=(address,), **options)
    node = await stack.enter_async_context(open_node(config))
    while not node.links_to():
        await node.peers.wait_for_change()
    return node
