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
    "dsdplab.bench._engine_adapters": {
        "FOUR": "ENGINES_4BIT",
        "SIXTEEN": "ENGINES_16BIT",
        "made_gguf": "ensure_gguf",
        "opened": "open_engines",
        "together": "split_by_memory",
    },
    "dsdplab.bench._prefill_stalls": {
        "BEFORE": "WARM_UP_TOKENS",
        "Beside": "StallTimes",
        "ENOUGH": "CHAT_MAX_TOKENS",
        "measure_beside": "measure_stalls",
    },
    "dsdplab.bench._receipt_tampering": {"changed": "tamper", "is_found": "is_rejected"},
    "dsdplab.bench._simulated_cluster": {
        "AsNodes": "NodeDefaultsFleet",
        "Nodes": "NodeOverhead",
        "Remembering": "HistoryFleet",
        "Stage": "SimulatedCluster",
        "Told": "TimedResponse",
    },
    "dsdplab.bench._stage_memory": {"measured": "measure_in_subprocess", "take": "measure_memory"},
    "dsdplab.bench._state_prefixes": {"Front": "PrefixTimings", "fronts_text": "prefixes_text"},
    "dsdplab.bench._structured_baseline": {"Beside": "LlamaBaseline", "open_beside": "open_baseline"},
    "dsdplab.bench._takeover_cluster": {
        "HERE": "LOOPBACK_OPTIONS",
        "Stage": "TakeoverCluster",
        "open_stage": "open_takeover_cluster",
    },
    "dsdplab.bench.chromium": {"found": "find_chromium", "needed": "require_chromium"},
    "dsdplab.bench.http_client": {"Heard": "TimedResponse", "Line": "ChatConnection"},
    "dsdplab.bench.llama_rpc": {"LOADED": "LOAD_TIMEOUT_S", "Parted": "RpcModel", "open_parted": "open_rpc_models"},
    "dsdplab.bench.llamacpp": {"Answer": "Response"},
    "dsdplab.bench.load": {"AT_ONCE": "CACHED_SESSIONS", "TREE": "DRAFT_POSITIONS"},
    "dsdplab.bench.models": {"Found": "ModelResult", "ROOM": "CACHE_LIMITS"},
    "dsdplab.bench.page": {"Quiet": "StubEvents", "Speaker": "StubChat"},
    "dsdplab.bench.path_identity": {"BESIDE": "NUM_SIBLINGS", "Plain": "ReferenceStream"},
    "dsdplab.bench.receipts": {"Answer": "Response", "WARM": "TEMPERATURE", "asked": "make_requests"},
    "dsdplab.bench.split": {"Wires": "NetworkClock"},
    "dsdplab.bench.state_world": {
        "Shaped": "ShapedNetwork",
        "Stage": "VerifierCluster",
        "WAITS": "POLL_INTERVAL_S",
        "ask": "time_next_token",
    },
    "dsdplab.bench.structured": {"Plain": "BaselineResponse", "plain": "decode_baseline"},
    "dsdplab.bench.takeover": {
        "ABREAST": "MAX_FOLLOWER_LAG",
        "Blow": "Fault",
        "LASTED": "REBALANCE_AFTER_TOKENS",
        "LOOK_EVERY": "POLL_INTERVAL_S",
        "MOST": "MAX_TOKENS",
        "TOGETHER": "SAME_ROUND_S",
    },
    "dsdplab.bench.vllm_engine": {"DOOR": "PLUGIN_MODULE"},
    "dsdplab.bench.vllm_profile": {"UNSEEN": "NO_DRAFTERS"},
    "dsdplab.bench.vllm_steps": {"Pretended": "SimulatedRequests"},
    "dsdplab.cli.speed_command": {"asked": "load_prompts", "heat": "parse_temperature"},
    "dsdplab.simulator._split_model": {"Asking": "ForwardPass"},
    "dsdplab.simulator.plan._deployment_spec": {
        "MOST_TARGETS": "MAX_TARGETS",
        "READY": "EXAMPLES_DIR",
        "Wishes": "DeploymentSpec",
        "load_wishes": "load_spec",
        "ready": "examples",
    },
    "dsdplab.simulator.plan._join_metrics": {
        "EVERY": "SAMPLE_INTERVAL_S",
        "LEAST": "MIN_SHARE",
        "MOST": "MAX_SAMPLES",
        "fullest": "max_batch_size",
    },
    "dsdplab.simulator.plan.contracts": {"Asked": "TextContracts", "asked_of": "text_contracts"},
    "dsdplab.simulator.plan.deploy": {"Wishes": "DeploymentSpec"},
    "dsdplab.simulator.plan.forwards": {"Drafting": "DraftTimer", "Verifying": "VerifyTimer"},
    "dsdplab.simulator.plan.membership": {"LOOK_EVERY": "POLL_INTERVAL_S"},
    "dsdplab.simulator.plan.rounds._clients": {"longer": "extra_bytes"},
    "dsdplab.simulator.plan.rounds.sessions": {"Seat": "DrafterHandle"},
    "dsdplab.simulator.pool": {"side_by_side": "process_pool"},
}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)
