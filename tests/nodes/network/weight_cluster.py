"""Nodes that share model files."""

import pytest
import trio
from huggingface_hub import constants

from dsdpmodels.files import _peers
from dsdpmodels.files._gguf.conversion_cache import open_gguf
from dsdproto.registry import Role
from reference_nodes.cluster.view import ALL
from reference_nodes.control import events as e
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.sharing import Sharing
from reference_nodes.control.state import NodeState
from reference_nodes.network.weights import server
from reference_nodes.network.weights.client import find_sources
from reference_nodes.node import open_node
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.members import restricted_identity


class Cluster:
    """Source nodes on an event loop, controlled from the test's thread."""

    def __init__(self, testbed, nursery):
        self.testbed = testbed
        self.identity = testbed.identity()
        self.nodes = []
        self._nursery = nursery

    def share(self, name, path, *roles, is_target=True, extra=None):
        """Start a node that serves the model at ``path``. ``roles`` restricts its certificate; ``extra`` adds files."""
        folder, gguf = (path, None) if path.is_dir() else (open_gguf(path, self.testbed.home / "derived")[0], path)
        model = server.SharedModel(name, _peers.shared_files(folder, gguf) | (extra or {}), is_target)
        config = (
            self.testbed.config(identity=restricted_identity(self.testbed, *roles))
            if roles
            else self.testbed.config(Role.CLIENT)
        )
        node = trio.from_thread.run(self._nursery.start, self._serve, config)
        node.weights.lookup = lambda requested_name: model
        self.nodes.append(node)
        return node

    async def _serve(self, config, task_status):
        async with open_node(config) as node:
            task_status.started(node)
            await trio.sleep_forever()

    def find(self, request):
        """Return the sources in the order in which they were added."""
        return [x for node in self.nodes for x in find_sources(self.identity, [("127.0.0.1", node.port)], request)]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a blocking scenario, which takes a Cluster."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(_peers._sources, "monotonic", lambda: 0.0)  # A busy machine must not look like a slow source.

    @in_trio
    async def main(scenario):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(LiveCluster.create(tmp_path / "testbed"), nursery)
            with _peers.use_peers(cluster.find):
                await trio.to_thread.run_sync(scenario, cluster)
            nursery.cancel_scope.cancel()

    return lambda scenario: main(scenario=scenario)


def share_as_up(cluster, name, path, tmp_path):
    """Share a model as `dsdp up` does."""
    state = NodeState("me", UpSettings(str(path), share_weights="on"), SavedState())
    state.models = [e.Model(e.Source(str(path), name), Role.VERIFIER, ALL, 0, b"")]
    Sharing(tmp_path, ()).attach(cluster.share(name, path), state)
