"""Aliases for this package's moved modules and renamed names. See :mod:`dsdproto.old_paths`."""

from dsdproto import old_paths

MOVED: dict[str, str] = {
    "dsdplab.bench.apart": "dsdplab.bench._separate_machines",
    "dsdplab.bench.apart_text": "dsdplab.bench._separate_machines_report",
    "dsdplab.bench.contenders": "dsdplab.bench._engine_adapters",
    "dsdplab.bench.load_beside": "dsdplab.bench._prefill_stalls",
    "dsdplab.bench.part_memory": "dsdplab.bench._stage_memory",
    "dsdplab.bench.receipt_changes": "dsdplab.bench._receipt_tampering",
    "dsdplab.bench.stage": "dsdplab.bench._simulated_cluster",
    "dsdplab.bench.state_fronts": "dsdplab.bench._state_prefixes",
    "dsdplab.bench.structured_beside": "dsdplab.bench._structured_baseline",
    "dsdplab.bench.structured_questions": "dsdplab.bench._structured_requests",
    "dsdplab.bench.takeover_stage": "dsdplab.bench._takeover_cluster",
    "dsdplab.bench.vllm_made_up": "dsdplab.bench._vllm_synthetic",
    "dsdplab.simulator.mutants.planting": "dsdplab.simulator.mutants._injection",
    "dsdplab.simulator.parts": "dsdplab.simulator._split_model",
    "dsdplab.simulator.plan.lanes": "dsdplab.simulator.plan._transit",
    "dsdplab.simulator.plan.newcomers": "dsdplab.simulator.plan._join_metrics",
    "dsdplab.simulator.plan.rounds.asking": "dsdplab.simulator.plan.rounds._clients",
    "dsdplab.simulator.plan.rounds.drafting": "dsdplab.simulator.plan.rounds._drafters",
    "dsdplab.simulator.plan.rounds.leading": "dsdplab.simulator.plan.rounds._leaders",
    "dsdplab.simulator.plan.rounds.verifying": "dsdplab.simulator.plan.rounds._verifiers",
    "dsdplab.simulator.plan.wishes": "dsdplab.simulator.plan._deployment_spec",
    "dsdplab.simulator.plan.words": "dsdplab.simulator.plan._labels",
    "dsdplab.simulator.watched": "dsdplab.simulator._instrumented",
}
"""New import path by old path."""
OLD_NAMES: dict[str, dict[str, str]] = {
    "dsdplab.bench._simulated_cluster": {"Remembering": "HistoryFleet", "Told": "TimedResponse"},
    "dsdplab.bench.http_client": {"Heard": "TimedResponse"},
    "dsdplab.bench.llama_rpc": {"Parted": "RpcModel"},
    "dsdplab.bench.llamacpp": {"Answer": "Response"},
    "dsdplab.bench.models": {"Found": "ModelResult"},
    "dsdplab.bench.path_identity": {"Plain": "ReferenceStream"},
    "dsdplab.bench.receipts": {"Answer": "Response"},
    "dsdplab.bench.structured": {"Plain": "BaselineResponse"},
    "dsdplab.bench.takeover": {"MOST": "MAX_TOKENS"},
    "dsdplab.bench.vllm_steps": {"Pretended": "SimulatedRequests"},
    "dsdplab.simulator.plan._deployment_spec": {"MOST_TARGETS": "MAX_TARGETS", "Wishes": "DeploymentSpec"},
    "dsdplab.simulator.plan._join_metrics": {"EVERY": "SAMPLE_INTERVAL_S", "LEAST": "MIN_SHARE", "MOST": "MAX_SAMPLES"},
    "dsdplab.simulator.plan.contracts": {"Asked": "TextContracts"},
    "dsdplab.simulator.plan.deploy": {"Wishes": "DeploymentSpec"},
    "dsdplab.simulator.plan.forwards": {"Drafting": "DraftTimer", "Verifying": "VerifyTimer"},
    "dsdplab.simulator.plan.rounds.sessions": {"Seat": "DrafterHandle"},
}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)
