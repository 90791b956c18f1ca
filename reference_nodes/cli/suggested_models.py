"""The part of ``dsdp models`` that lists models to try: suggested downloads, and those that Ollama has."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from contextlib import suppress

from dsdpmodels.compute import Compute
from dsdpmodels.disk import home
from dsdpmodels.files.ollama_models import installed
from dsdpmodels.files.scratch import size_text
from dsdproto.errors import NodeError
from reference_nodes.cli.output import table
from reference_nodes.cli.preflight import runs_locally
from reference_nodes.cli.runner import run_trio
from reference_nodes.cli.status_command import nodes_found
from reference_nodes.cluster.status_view import StatusView
from reference_nodes.control.model_advice import local_hardware, reported_hardware
from reference_nodes.control.suggestions import DRAFT_HEAD, FEATURES, Hardware, Suggestion, recommended, suggest
from reference_nodes.draft_models import is_here
from reference_nodes.paths import asking_name
from reference_nodes.trust import load_identity

LEGEND = """\
* Tested with trained weights; the others only with random weights.
Speeds are estimates for a CPU without drafts. Sizes exclude the image encoder
and the draft head ("draft")."""


def print_suggestions(stored: Iterable[str], compute: Compute) -> None:
    """Print Ollama's models that are not among the ``stored`` names, and the models that suit the hardware."""
    if in_ollama := [(name, size_text(size)) for name, size in installed(stored).items()]:
        print("\n" + table(("installed in Ollama", "size on disk"), in_ollama))
    machines = _cluster_hardware() or [local_hardware(compute)]
    where = "this machine" if len(machines) == 1 else f"these {len(machines)} machines"
    if found := suggest(machines):
        features = ("draft" if each == DRAFT_HEAD else each for each in FEATURES)
        print("\n" + table((f"suggested for {where}", "download", "tok/s", *features), list(map(_row, found))))
        print("\n" + LEGEND)
        for each in found:
            if each.num_machines > 1:
                how = "pooled on the GPUs of" if each.tokens_per_s is None else "split across"
                print(f"{each.model.name} would be {how} {each.num_machines} machines.")
    if found or in_ollama:
        print("\nTo use one, run `dsdp up --model NAME`.")
    if best := recommended(found):
        print("Recommended, as the largest tested model that is fast enough for chat:")
        print(f"  dsdp up --model {best.model.name}")


def _row(suggestion: Suggestion) -> tuple[str, ...]:
    model = suggestion.model
    speed = "GPU" if suggestion.tokens_per_s is None else f"~{suggestion.tokens_per_s:.0f}"
    features = ("yes" if each in model.features else "-" for each in FEATURES)
    download = "done" if is_here(model.name) else size_text(int(model.download_bytes))
    return model.name + " *" * model.tested, download, speed, *features


def _cluster_hardware() -> list[Hardware]:
    """Ask the cluster only if a node runs here, so that the command does not wait for machines that are off."""
    with suppress(NodeError, OSError):
        if runs_locally(home()):
            identity = load_identity(home(), asking_name(home(), None))
            documents = run_trio(nodes_found, argparse.Namespace(peer=[], no_mdns=True), identity)
            return reported_hardware(map(StatusView, documents))
    return []
