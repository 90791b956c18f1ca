"""Render deploy/kubernetes without kustomize, and extract the steps of its guide."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.support.manual import section
from tests.support.printed_commands import BLOCK, ROOT

FOLDER = ROOT / "deploy" / "kubernetes"
GUIDE = section("guides/kubernetes.md", "Deploy on Kubernetes")
STEPS = [block for language, block in BLOCK.findall(GUIDE) if language == "sh"]
"""The guide's scripts: setup, join tokens for pods, and a join token for a laptop."""
POD_NAME = "statefulset.kubernetes.io/pod-name"
Object = dict[str, Any]


def read(path: Path) -> list[Object]:
    return list(yaml.safe_load_all(path.read_text("utf-8")))


def merged(base: Any, patch: Any) -> Any:
    """A strategic merge, as far as pod.yaml needs it: items of lists go by their names."""
    if isinstance(base, dict):
        return base | {key: merged(base.get(key), value) for key, value in patch.items()}
    if isinstance(base, list):
        return list(merged(*({item["name"]: item for item in items} for items in (base, patch))).values())
    return patch


(KUSTOMIZATION,) = read(FOLDER / "kustomization.yaml")
OBJECTS = [each for name in KUSTOMIZATION["resources"] for each in read(FOLDER / name)]
CONFIG_MAPS = {
    each["name"]: dict(literal.split("=", 1) for literal in each["literals"])
    for each in KUSTOMIZATION["configMapGenerator"]
}


def of_kind(*kinds: str) -> dict[str, Object]:
    """The ``spec`` of each such object, by its name."""
    return {each["metadata"]["name"]: each["spec"] for each in OBJECTS if each["kind"] in kinds}


def _workloads() -> dict[str, Object]:
    (patch,) = KUSTOMIZATION["patches"]
    (common,) = read(FOLDER / patch["path"])
    return {name: merged(spec, common["spec"]) for name, spec in of_kind(*patch["target"]["kind"].split("|")).items()}


WORKLOADS = _workloads()
SERVICES = of_kind("Service")


def container_of(workload: str) -> Object:
    (container,) = WORKLOADS[workload]["template"]["spec"]["containers"]
    return container


def port_of(container: Object, name: str) -> int:
    return next(port["containerPort"] for port in container["ports"] if port["name"] == name)


def selects(selector: Mapping[str, str], workload: str, pod: str) -> bool:
    labels = WORKLOADS[workload]["template"]["metadata"]["labels"] | {POD_NAME: pod}
    return selector.items() <= labels.items()


def expanded(words: list[str], variables: Mapping[str, str]) -> list[str]:
    """With values in the place of ``$(NAME)``. Raises KeyError where Kubernetes would leave one as it is."""
    return [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in words]
