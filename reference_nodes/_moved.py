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
MOVED |= {
    "reference_nodes._voting": "reference_nodes._lifecycle.voter_supervisor",
    "reference_nodes.cli.answer_text": "reference_nodes.cli._response_display",
    "reference_nodes.cli.question": "reference_nodes.cli._request_options",
    "reference_nodes.draft_models.here": "reference_nodes.draft_models._local_files",
    "reference_nodes.draft_models.trial": "reference_nodes.draft_models._benchmark",
    "reference_nodes.engine.board": "reference_nodes.engine._shared_drafts",
    "reference_nodes.http.answering": "reference_nodes.http._generation",
    "reference_nodes.http.chat.answers": "reference_nodes.http.chat._response_store",
    "reference_nodes.http.chat.colours": "reference_nodes.http.chat._highlighting",
    "reference_nodes.http.chat.growing": "reference_nodes.http.chat._incremental_markdown",
    "reference_nodes.http.chat.heard": "reference_nodes.http.chat._response_buffer",
    "reference_nodes.http.choosing": "reference_nodes.http._model_selection",
    "reference_nodes.http.exchange": "reference_nodes.http._asgi",
    "reference_nodes.http.fetching": "reference_nodes.http._model_download",
    "reference_nodes.http.foreign": "reference_nodes.http._unsupported_fields",
    "reference_nodes.http.forms": "reference_nodes.http._openai_responses",
    "reference_nodes.http.inviting": "reference_nodes.http._join_tokens",
    "reference_nodes.http.live": "reference_nodes.http._status_stream",
    "reference_nodes.http.messages.counting": "reference_nodes.http.messages._count_tokens",
    "reference_nodes.http.messages.reading": "reference_nodes.http.messages._request",
    "reference_nodes.http.messages.writing": "reference_nodes.http.messages._response",
    "reference_nodes.http.ollama.reading": "reference_nodes.http.ollama._request",
    "reference_nodes.http.ollama.writing": "reference_nodes.http.ollama._response",
    "reference_nodes.http.refusals": "reference_nodes.http._errors",
    "reference_nodes.http.responses.reading": "reference_nodes.http.responses._request",
    "reference_nodes.http.responses.writing": "reference_nodes.http.responses._response",
    "reference_nodes.http.several": "reference_nodes.http._multiple_choices",
    "reference_nodes.http.sorting": "reference_nodes.http._output_splitting",
    "reference_nodes.leaving": "reference_nodes._lifecycle.draining",
    "reference_nodes.locks": "reference_nodes._local.locks",
    "reference_nodes.notices": "reference_nodes._lifecycle.notices",
    "reference_nodes.plain": "reference_nodes._local.terminal_output",
    "reference_nodes.process_file": "reference_nodes._local.pid_file",
    "reference_nodes.redrafting": "reference_nodes._lifecycle.draft_swap",
    "reference_nodes.renewal": "reference_nodes._lifecycle.renewal",
    "reference_nodes.revocation": "reference_nodes._lifecycle.revocation",
    "reference_nodes.runtime.following": "reference_nodes.runtime._draft_constraints",
    "reference_nodes.runtime.holding": "reference_nodes.runtime._stage_loading",
    "reference_nodes.runtime.parted": "reference_nodes.runtime._head_executor",
    "reference_nodes.runtime.patience": "reference_nodes.runtime._progress",
    "reference_nodes.text.answer": "reference_nodes.text._response",
    "reference_nodes.text.calls": "reference_nodes.text._tool_grammars",
    "reference_nodes.text.exact": "reference_nodes.text._strict_schemas",
    "reference_nodes.text.figures": "reference_nodes.text._session_stats",
    "reference_nodes.text.pieces": "reference_nodes.text._output_decoder",
    "reference_nodes.text.reading": "reference_nodes.text._session_stream",
    "reference_nodes.text.shapes": "reference_nodes.text._structured_output",
    "reference_nodes.text.thoughts": "reference_nodes.text._reasoning",
    "reference_nodes.text.usual_prompts": "reference_nodes.text._default_prompts",
    "reference_nodes.text.waiting": "reference_nodes.text._wait_status",
    "reference_nodes.textfiles": "reference_nodes._local.text_files",
    "reference_nodes.trust.notary": "reference_nodes.trust._receipt_signer",
    "reference_nodes.vllm.choice": "reference_nodes.vllm._sampling",
}
"""Maps old import paths to new ones, for modules and whole packages."""
OLD_NAMES: dict[str, dict[str, str]] = {
    "reference_nodes.control._assignment": {
        "MOST_DRAFTS": "MAX_DRAFTS",
        "Part": "RoleAssignment",
        "WORTH": "MIN_SPEEDUP",
    },
    "reference_nodes.control._draft_results": {"Found": "DraftResults", "WORTH": "MIN_SPEEDUP"},
    "reference_nodes.control._probing": {"Heard": "SampleProgress", "Trial": "RoleProbe"},
    "reference_nodes.control._saved_state": {"Memory": "SavedState", "keep": "save_state", "recall": "load_state"},
    "reference_nodes.control.placement": {"Room": "ModelCapacity", "Steward": "PlacementController"},
    "reference_nodes.draft_models": {"MOST_DRAFTS": "MAX_DRAFTS", "Said": "SampleResponse"},
    "reference_nodes.draft_models._benchmark": {"LEAST": "MIN_TOKENS", "Said": "SampleResponse"},
    "reference_nodes.draft_models.estimates": {"LEAST_SECONDS": "MIN_SECONDS"},
    "reference_nodes.draft_models.gains": {"MOST_DRAFTS": "MAX_DRAFTS"},
    "reference_nodes.draft_models.survey": {"MOST": "MAX_SHORTLIST"},
    "reference_nodes.embedded.cluster": {"MOST_DRAFTERS": "MAX_DRAFTERS"},
    "reference_nodes.http._errors": {"LONGEST": "MAX_MESSAGE_LENGTH"},
    "reference_nodes.http._generation": {"Answering": "GenerationEndpoint", "MOST_NAMED": "MAX_NAMED"},
    "reference_nodes.http._join_tokens": {"Inviting": "JoinTokenEndpoint"},
    "reference_nodes.http._model_download": {"Fetching": "DownloadEndpoint"},
    "reference_nodes.http._multiple_choices": {"MOST": "MAX_CHOICES"},
    "reference_nodes.http._output_splitting": {"Sorter": "OutputSplitter"},
    "reference_nodes.http._status_stream": {"Looking": "StatusEndpoint", "Watching": "PollingEndpoint"},
    "reference_nodes.http.api": {"Plain": "FunctionApi"},
    "reference_nodes.http.chat": {"Heard": "ResponseBuffer"},
    "reference_nodes.http.chat._highlighting": {"MOST": "MAX_CHARACTERS"},
    "reference_nodes.http.chat._incremental_markdown": {
        "Growing": "IncrementalMarkdown",
        "LEAST_BYTES": "MIN_BYTES",
        "MOST": "MAX_CHARACTERS",
        "MOST_BYTES": "MAX_BYTES",
    },
    "reference_nodes.http.chat._response_buffer": {"Heard": "ResponseBuffer", "Seat": "ReadCursor"},
    "reference_nodes.http.chat._response_store": {"Answers": "ResponseStore", "MOST": "MAX_RESPONSES"},
    "reference_nodes.http.chat.api": {
        "Chatting": "ChatEndpoint",
        "MOST_BYTES": "MAX_BYTES",
        "MOST_CHARACTERS": "MAX_CHARACTERS",
        "MOST_TEXTS": "MAX_TEXTS",
        "Reading": "ReplayEndpoint",
    },
    "reference_nodes.http.chat.formulas": {"MOST": "MAX_CHARACTERS"},
    "reference_nodes.http.connection": {"MOST_AHEAD": "MAX_AHEAD"},
    "reference_nodes.http.guests": {"Reception": "GuestManager"},
    "reference_nodes.http.messages": {"Counting": "CountTokensEndpoint"},
    "reference_nodes.http.messages._count_tokens": {"Counting": "CountTokensEndpoint"},
    "reference_nodes.http.ollama": {"OllamaAnswering": "OllamaEndpoint"},
    "reference_nodes.http.ollama.api": {"OllamaAnswering": "OllamaEndpoint"},
    "reference_nodes.http.requests": {"MOST_TOKENS": "MAX_TOKENS", "MOST_UNKNOWN": "MAX_UNKNOWN"},
    "reference_nodes.http.responses._request": {"KEPT_ELSEWHERE": "STATEFUL_FIELDS"},
    "reference_nodes.http.server": {"Patient": "SendTimeoutStream"},
    "reference_nodes.network.presence": {"Heard": "DiscoveredNodes", "Places": "ListenAddresses"},
    "reference_nodes.text._output_decoder": {"Part": "OutputPart", "Pieces": "OutputDecoder"},
    "reference_nodes.text._reasoning": {"ThoughtReader": "ReasoningParser"},
    "reference_nodes.text._response": {"Answer": "ResponseStream", "Said": "TextDelta"},
    "reference_nodes.text._session_stream": {"Judged": "ScoredToken", "Reading": "SessionStream", "Said": "TextDelta"},
    "reference_nodes.text._structured_output": {
        "DEEPEST": "MAX_DEPTH",
        "MOST_BYTES": "MAX_BYTES",
        "Shape": "OutputGrammar",
    },
    "reference_nodes.text._tool_grammars": {"Wanted": "ToolSettings"},
    "reference_nodes.text.constraint": {"MOST_TRIED": "MAX_TRIED"},
    "reference_nodes.text.parsing": {"CallForm": "CallFormat", "ThoughtForm": "ReasoningFormat"},
}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)
