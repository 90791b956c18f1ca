"""Give the suite files to fetch. TM-1 has none, so those of the bundled draft model are shared under its name."""

from __future__ import annotations

from dsdpmodels.files.models_store import locate
from reference_nodes.network.weights.server import SharedModel
from reference_nodes.running import Node


def share_sample_files(node: Node) -> None:
    def lookup(name: str) -> SharedModel | None:
        if all(offer.name != name for offer in node.hello.models):
            return None
        folder = locate("smollm2-draft").directory
        files = [folder / "config.json", *folder.glob("*.safetensors")]
        return SharedModel(name, {file.name: file for file in files}, is_target=True)

    node.weights.lookup = lookup
