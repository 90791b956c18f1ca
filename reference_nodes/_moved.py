"""Aliases for moved modules: ``import reference_nodes.tls`` returns the module ``reference_nodes.network.tls``.

Programs written against earlier versions, and the files in ``.ci/untyped``, import the old paths. The alias of a moved
package also covers its submodules. Where a package replaced a module of the same name (``trust``, ``votes``, ``door``),
its ``__init__`` exports that module's names.
"""

from __future__ import annotations

from dsdproto import old_paths

PACKAGES = {
    "dsdpmodels.files": "models_store backends.gguf_files backends.hf_files backends.tokens",
    "dsdpmodels.own": "backends.draft backends.engine backends.heads backends.jit backends.kernels backends.kv "
    "backends.llama backends.quantised backends.target",
    "reference_nodes.cli": "diagnose",
    "reference_nodes.door": "testee",
    "reference_nodes.joining": "join join_service join_wire",
    "reference_nodes.network": "connect_errors discovery interfaces link meter peers tls tls_stream transport txt",
    "reference_nodes.runtime": "actor executors host job_trace offers",
    "reference_nodes.text": "cli.generation cli.pieces cli.prompt_files cli.waiting http.catalogue",
    "reference_nodes.trust": "authority certificates",
    "reference_nodes.votes": "journal journal_file journal_mark journal_sqlite journal_wal",
}
"""Each package, with the old names of the modules that moved into it."""
MOVED_TO_LAB = (
    "bench distill profile simulator cli.bench_command cli.engines_command cli.fidelity_command cli.http_command "
    "cli.models_bench_command cli.profile_command cli.record_command cli.sim cli.sim_explore cli.sim_paper "
    "cli.sim_plan cli.sim_plot cli.sim_sweep cli.speed_command cli.state_command cli.takeover_command cli.vllm_command"
)
"""Packages and modules that moved to the top-level package ``dsdplab``."""
RENAMED = {
    "backends": "dsdpmodels",
    "cli.about": "reference_nodes.about",
    "cli.prompts": "reference_nodes.text.usual_prompts",
    "cli.texts": "reference_nodes.text.vocabulary",
    "healing": "reference_nodes.control.placement",
    "http.answers": "reference_nodes.text.answer",
    "models": "dsdpmodels.shipped",
    "up.admission": "reference_nodes.control._membership",
    "up.advice": "reference_nodes.control._model_advice",
    "up.cluster": "reference_nodes.control._cluster_load",
    "up.desk": "reference_nodes.control._join_tokens",
    "up.found": "reference_nodes.control._draft_results",
    "up.layers": "reference_nodes.control._layer_assignment",
    "up.memory": "reference_nodes.control._saved_state",
    "up.moving": "reference_nodes.control._cluster_switch",
    "up.part": "reference_nodes.control._assignment",
    "up.trial": "reference_nodes.control._benchmark",
    "up.trying": "reference_nodes.control._probing",
    "up.watching": "reference_nodes.control._draft_monitor",
}

HERE = __name__.rpartition(".")[0]
MOVED = {
    f"{HERE}.{name}": f"{package}.{name.rpartition('.')[2]}"
    for package, names in PACKAGES.items()
    for name in names.split()
}
MOVED |= {f"{HERE}.{name}": f"dsdplab.{name}" for name in MOVED_TO_LAB.split()}
MOVED |= {f"{HERE}.{name}": now for name, now in RENAMED.items()}
MOVED |= {}
"""Maps old import paths to new ones, for modules and whole packages."""
OLD_NAMES: dict[str, dict[str, str]] = {}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)
