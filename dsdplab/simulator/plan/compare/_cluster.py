"""Describe the machines of a running cluster for the planner, from their status documents."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from dsdplab.simulator.plan.compare._question import Machine
from dsdplab.simulator.plan.hardware._catalog import DEFAULT_CPU, GIB, MAX_GIB, catalog
from dsdplab.simulator.plan.schema import ScenarioError
from reference_nodes.cluster.status_view import StatusView

SUBSTITUTE_GPU = "rtx-3060"
OTHER_NAMES = {"gb10": "dgx-spark", "8060s": "strix-halo", "7950x": "ryzen-7950x"}
VARIANTS = ("ti", "super", "laptop", "mobile", "pro", "max", "ultra")
"""After a catalog name, these words mean a different product."""
MIN_GPU_GIB = 3
"""A GPU with less memory is integrated, or of no use."""


@dataclass(slots=True)
class RunningCluster:
    """What the planner can learn from a cluster."""

    model: str = ""
    """the model that it serves; empty if it has none"""
    machines: list[Machine] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def read_cluster(documents: Iterable[dict[str, Any]], model: str = "") -> RunningCluster:
    """Return a cluster's machines, oldest first. Raises ScenarioError if none has answered.

    :param model: the model to plan for. Measured speeds count only if the cluster serves it.
    """
    nodes = sorted(map(StatusView, documents), key=lambda node: -node["uptime_s"].number)
    cluster = RunningCluster()
    targets = {
        node["node"].text: offer["name"].text
        for node in nodes
        for offer in node["models"]
        if offer["role"].text == "verifier"
    }
    cluster.model = next(iter(targets.values()), "")
    whole = {node["node"].text for node in nodes if not node["group"]}
    forward_s = {
        verifier["node"].text: verifier["best_forward_ms"].number / 1e3
        for node in nodes
        for verifier in node["leader"]["verifiers"]
        if verifier["node"].text in whole and targets.get(verifier["node"].text) == (model or cluster.model)
    }
    for node in nodes:
        name = node["machine_name"].text or node["asked_at"].text
        if not node["host"]["memory"]["total"].number:
            cluster.notes.append(f"{name} is left out, because it did not report its hardware")
            continue
        hardware, unknown = _hardware(node["host"])
        machine = Machine(hardware, name, forward_s=max(0.0, forward_s.get(node["node"].text, 0.0)))
        cluster.machines.append(machine)
        if unknown:
            how = "scaled to its measured speed" if machine.forward_s else "which may be far off"
            cluster.notes.append(f"the {unknown} of {name} is not in the catalog; it counts as {hardware}, {how}")
    if not cluster.machines:
        raise ScenarioError("--cluster", "no node reported its hardware; check the cluster with `dsdp status`")
    return cluster


def _hardware(host: StatusView) -> tuple[str, str]:
    """Return a host's parts as the catalog names them, and the product that decides its speed if that is not there."""

    def sized(name: str, size: float) -> str:
        return f"{name}:{min(MAX_GIB, max(1, round(size / GIB)))}"

    processor, total = host["processor"].text, host["memory"]["total"].number
    for product in (processor, *[gpu["name"].text for gpu in host["gpus"]]):
        if (name := _catalog_name(product)) and catalog()[name].unified:
            return sized(name, total), ""
    if processor.startswith("Apple"):
        return sized("m4", total), processor
    gpus = [(gpu["name"].text, gpu["memory"].number) for gpu in host["gpus"]]
    gpus = [(product, size) for product, size in gpus if size >= MIN_GPU_GIB * GIB]
    parts = [sized(_catalog_name(product) or SUBSTITUTE_GPU, size) for product, size in gpus]
    deciding = [product for product, _ in gpus] or [processor or "processor"]
    unknown = next((product for product in deciding if not _catalog_name(product)), "")
    return "+".join([*parts, sized(DEFAULT_CPU, total)]), unknown


def _catalog_name(product: str) -> str:
    words = "-".join(re.findall(r"[a-z0-9]+", product.lower()))
    names = {name: name for name in catalog()} | OTHER_NAMES
    other = "|".join(VARIANTS)
    return next((name for key, name in names.items() if re.search(rf"\b{key}\b(?!-({other})\b)", words)), "")
