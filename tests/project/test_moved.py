"""Import paths of earlier releases still work."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys
from importlib import resources

import pytest

from conformance.mutants._mutation_sites import source_of
from dsdproto import old_paths
from reference_nodes import door, trust, votes
from tests.support.aliases import MOVED, OLD_NAMES

VERSION_0_1_0 = """\
conformance: __main__ case chaos clauses cli commands coverage door example_identity example_session examples
    expectations lanes live make_vectors mutants reference report runner selection slowness stalls static testee
    transcripts trial update_spec verdict wirelog
conformance.chaos: cases_client cases_quorum cases_solo network players pool reader registering schedule town
conformance.door: dial exec functions joining make_schema pki process replaying shapes verbs
conformance.examples: python
conformance.examples.python: __main__ answers codec commits drafts following identities links live models newcomers
    numbers replaying sessions store
conformance.live: authority cases_bytes cases_channels cases_client cases_client_quorum cases_dialer cases_drafter
    cases_drafter_refusals cases_handshake cases_join_authority cases_join_messages cases_join_newcomer cases_leader
    cases_leader_drafters cases_leader_drafting cases_leader_refusals cases_leader_verifiers cases_liveness
    cases_quorum cases_takeover cases_tls cases_verifier cases_verifier_refusals cases_verify_refusals cases_voter
    cases_voter_readers cases_voter_votes drafting every_role hands happy hello joining judge members newcomer peer
    serving sessions streams testee verifying voting
conformance.mutants: __main__ broken_bytes broken_histories broken_leaders broken_links broken_numbers broken_readers
    broken_workers command kinds odd_nodes patching results selftest table trial_runs
conformance.report: annotate badges compare html items junit make model prose terminal
conformance.static: cases compare make_cbor make_commit make_drafts make_frames make_identity make_joining
    make_messages make_rules make_sampling make_testmodel make_trie make_verify make_voter sample_messages sessions
    spec_tables vectors wirebytes
conformance.transcripts: breach_table breaches cases make recording scenes stage world
dsdproto: channels commit connection effects errors grease identity invariants node phases policy prefix registry
    roles sampling session testmodel trie trie_types versions wire
dsdproto.commit: ballot ledger quorum records
dsdproto.policy: acceptance batching cost flush lag routing window windows
dsdproto.roles: client draft_tree drafter leader leader_commit leader_rounds leader_seats leader_session
    leader_workers readers verdict_check verifier voter work
dsdproto.sampling: coupled fixed parameters philox walk
dsdproto.wire: cbor cddl checks codec frames groups kinds messages schema tokens
reference_nodes: actor assembly authority backends bench certificates cli client config connect_errors diagnose
    discovery distill door errors executors host interfaces job_trace join join_service join_wire journal journal_file
    journal_mark journal_sqlite journal_wal link meter models models_store node offers paths peers profile resume
    simulator status testee tls tls_stream transport trust txt votes
reference_nodes.backends: base draft engine gguf_files heads hf_files jit kernels kv llama loading measure ngram
    quantised target tm1 tokens
reference_nodes.bench: alone cluster commit delay distant exchange failover fidelity fidelity_cells fidelity_plan
    hf_modes identity relay simulator speed spread truncate voters wire wire_dsdp wire_nodes wire_others wire_peer
reference_nodes.cli: about asking bench_command demo demo_command doctor_command fidelity_command generation
    init_command join_command local main network options output processes profile_command prompts pull_command
    record_command run_command runner serve_command sim sim_explore sim_paper sim_plan sim_plot sim_sweep
    status_command texts token_command
reference_nodes.distill: __main__ chat checkpoint data evaluate generate lexicon library_stubs prompts questions stubs
    student tapped train word_problems writer
reference_nodes.profile: document grid load loading measure overhead record steps table
reference_nodes.simulator: chart checks cluster describe disk driver examples explore explore_report host mutants
    nemesis network plan progress report runner scenario shrink small_node small_setting small_state swarm tables
    world
reference_nodes.simulator.plan: acceptance axes cache checks devices driver executors faults fleet keys loader luck
    measure memory oracle paper parts plots plots_runs policies records report results row rows run sampler scenario
    schema series shelf sizes sketch sources style sweep theory workload world
reference_nodes.simulator.plan.paper: awc compare inputs paper setting table train_awc
"""
"""The first release's modules, by package."""

SINCE = """\
conformance.chaos: casting
conformance.live.cases_lives: around client drafter group leader verifier
conformance.live: cases_receipts cases_resource_leaks cases_stage
conformance.live: cases_room foreign refusals seating settling story
conformance.mutants: _entrance _guesses _remembering broken_company broken_guesses places warm
conformance.reach: _answers places
conformance.referee: counting leads seats
conformance: stories teaching wording
conformance.versions: asked
dsdplab.bench: apart apart_text contenders load_beside part_memory receipt_changes stage state_fronts
    structured_beside structured_questions takeover_stage vllm_made_up
dsdplab.simulator.mutants: planting
dsdplab.simulator: parts watched
dsdplab.simulator.plan: lanes newcomers wishes words
dsdplab.simulator.plan.rounds: asking drafting leading verifying
dsdpmodels: _tm1_layers choice gpus groups obtaining pretended probe repeats room shelf tm1_parts
dsdpmodels.files: _gguf_types _weight_types control_tokens converted gguf_blocks gguf_config gguf_export gguf_reader
    gguf_tokenizer hub hub_cache hub_layers hub_listing known mapped retelling rounded sandbox served spelling
    splitters tokenizer_files
dsdpmodels.grammar: heavy trial words
dsdpmodels.own: _guessing _trail kept opening parted portion rounding team
dsdpmodels.parts: places
dsdpmodels.pytorch: part
dsdproto: madeup
dsdproto.policy: abreast following gathering pace pieces placement splitting worth
dsdproto.roles: engine_seat group judging part stage_seat
dsdproto.roles.leader: audit_book changing_over choosing following
dsdproto.roles.verifier: cache exchange memory reading room turns
dsdproto.state: holder taker
reference_nodes: _voting leaving locks notices plain process_file redrafting renewal revocation textfiles
reference_nodes.cli: answer_text question
reference_nodes.draft_models: here trial
reference_nodes.engine: board
reference_nodes.http: answering choosing exchange fetching foreign forms inviting live refusals several sorting
reference_nodes.http.chat: answers colours growing heard
reference_nodes.http.messages: counting reading writing
reference_nodes.http.ollama: reading writing
reference_nodes.http.responses: reading writing
reference_nodes.runtime: following holding parted patience
reference_nodes.text: answer calls exact figures pieces reading shapes thoughts usual_prompts waiting
reference_nodes.trust: notary
reference_nodes.vllm: choice
reference_nodes.bench: apart apart_text contenders engines hf_gguf http http_client llama_server llamacpp load models
    path_identity random_llama random_models stage state state_fronts state_world takeover takeover_stage vllm
    vllm_engine vllm_steps
reference_nodes.backends: choice compute cores files gpus grammar groups llamacpp memory obtaining own pretended probe
    pytorch repeats room shelf translate
reference_nodes.backends.files: chat control_tokens converted dense gguf_blocks gguf_config gguf_export gguf_files
    gguf_reader gguf_tokenizer hf_files hf_weights hub hub_cache hub_listing known mapped models_store ollama_models
    retelling rope rounded safetensors_files sandbox scratch served spelling splitters tokenizer_files tokens
reference_nodes.backends.grammar: compiling engine heavy trial words
reference_nodes.backends.llamacpp: devices draft engine exported library loading model quantise sessions structs
    target trees
reference_nodes.backends.own: draft engine heads idle_layers jit kept kernels kv layers llama matrix16 matrix8 norms
    opening packing panels pool products quantised rounding scoring shape slots target team
reference_nodes.backends.pytorch: attention check devices experts families identity loading model quiet
reference_nodes.backends.translate: draft local server
reference_nodes.cli: engines_command http_command models_bench_command pieces prompt_files speed_command state_command
    takeover_command vllm_command waiting
reference_nodes.http: answers catalogue
reference_nodes.simulator: targets violation watched
reference_nodes.simulator.mutants: commit following planting state
reference_nodes.simulator.plan: contracts live membership newcomers
reference_nodes: healing
reference_nodes.up: admission advice cluster desk found layers memory moving part trial trying watching
dsdproto.policy: fronts
dsdproto.roles: leader_balance leader_following leader_fronts leader_totals leader_waiting verifier_cache
    verifier_capacity verifier_checks verifier_followers verifier_grammars verifier_memory verifier_room
    verifier_session verifier_shelf verifier_state verifier_turns
"""
"""Modules that came later and have moved since."""


NOW = {"conformance.door.pki": "conformance.reach.pki", "conformance.door.process": "conformance.reach.process"}


def listed(text: str) -> list[tuple[str, list[str]]]:
    """Packages, and what was in each."""
    lines = (line.partition(": ") for line in text.replace("\n    ", " ").splitlines())
    return [(package, names.split()) for package, _, names in lines]


RELEASED = listed(VERSION_0_1_0 + SINCE)


def python(*arguments: str) -> str:
    """Run Python in a subprocess, and return its output."""
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True).stdout


def test_list_of_moved_modules_is_complete() -> None:
    assert sum(len(names) for _, names in listed(VERSION_0_1_0)) == 438
    assert {f"{package}.{name}" for package, names in RELEASED for name in names} > set(MOVED)


@pytest.mark.parametrize(("package", "names"), RELEASED, ids=[package for package, _ in RELEASED])
def test_every_module_is_imported_by_its_old_path(package: str, names: list[str]) -> None:
    for name in names:
        path = f"{package}.{name}"
        if name == "vllm_made_up":  # Importing it needs vLLM.
            assert importlib.util.find_spec(path) is not None
            continue
        module, now = importlib.import_module(path), NOW.get(path) or old_paths.present(path, MOVED) or path
        if path in old_paths.CHANGED:
            now = path
        assert module is importlib.import_module(now)
        assert module.__name__ == module.__spec__.name == now
        assert path == now or module is getattr(sys.modules[package], name)


@pytest.mark.parametrize(
    ("module", "names"),
    [
        (
            trust,
            """
            BadIdentity Cluster Expired NODE_FILES NoCluster NoIdentity NodeIdentity NotYetValid RENEW_BEFORE TrustError
            UnsupportedKey begin create_identity init_cluster issue load_cluster load_identity new_key read_identity
            renew_identity save_identity
            """,
        ),
        (votes, "FILE compacted open_votes"),
        (door, "Door LINE PATIENCE REDIAL Running TARGET contract_of main serve"),
    ],
    ids=["trust", "votes", "door"],
)
def test_a_package_offers_what_the_module_of_its_name_did(module: object, names: str) -> None:
    assert [name for name in names.split() if not hasattr(module, name)] == []


@pytest.mark.usual("program2", "program4")
@pytest.mark.parametrize(
    "program",
    [
        "import reference_nodes.tls as old; import reference_nodes.network.tls as new",
        "import reference_nodes.network.tls as new; import reference_nodes.tls as old",
        "import reference_nodes.tls; old = reference_nodes.tls; from reference_nodes.network import tls as new",
        "from reference_nodes import tls as old; from reference_nodes.network import tls as new",
        "from reference_nodes.tls import connect as old; from reference_nodes.network.tls import connect as new",
        "import reference_nodes.backends.base as old; import dsdpmodels.base as new",
        "import dsdpmodels.own.engine as new; import reference_nodes.backends.engine as old",
        "import reference_nodes.models as old; from dsdpmodels import shipped as new",
        "from reference_nodes.paths import NoHome as old; from dsdpmodels.disk import NoHome as new",
        "from reference_nodes.backends import loading as old; from dsdpmodels import loading as new",
        "import reference_nodes.backends.own.engine, dsdpmodels as new; old = reference_nodes.backends",
        "import reference_nodes.simulator.world as old; import dsdplab.simulator.world as new",
        "import dsdplab.simulator.world as new; import reference_nodes.simulator.world as old",
        "import dsdplab.simulator as new; from reference_nodes import simulator as old",
        "import reference_nodes.simulator.plan.run; old = reference_nodes.simulator.plan.run; "
        "from dsdplab.simulator.plan import run; import sys; new = sys.modules['dsdplab.simulator.plan.run']",
        "from reference_nodes.cli.sim import add as old; from dsdplab.cli.sim import add as new",
        "from reference_nodes.http.answers import Answer as old; from reference_nodes.text.answer import Answer as new",
        "from reference_nodes.http.requests import Request as old; from reference_nodes.text import request as now; "
        "new = now.Request",
        "import dsdproto.roles.leader_rounds as old; from dsdproto.roles.leader import rounds as new",
        "from dsdproto.roles.leader_workers import Seat as old; from dsdproto.roles.leader.workers import Seat as new",
        "import dsdproto.roles.verifier_state as old; from dsdproto.roles.verifier import exchange as new",
        "from dsdproto.roles.leader_totals import Share as old; from dsdproto.roles.leader.totals import Share as new",
    ],
)
def test_old_path_gives_the_same_object(program: str) -> None:
    """The import order of the old and new paths does not matter."""
    assert python("-c", f"{program}; print(old is new)") == "True\n"


@pytest.mark.slow
def test_programs_run_by_their_old_paths() -> None:
    assert "--identity" in python("-m", "reference_nodes.testee", "--help")
    assert "--rounds" in python("-m", "reference_nodes.bench.wire_peer", "--help")
    assert "--draft" in python("-m", "reference_nodes.backends.measure", "--help")
    assert "evaluate" in python("-m", "reference_nodes.distill", "--help")


def test_files_are_found_beside_modules_of_the_old_path() -> None:
    gallery = resources.files("reference_nodes.simulator.plan") / "gallery"
    assert "lan-laptops.toml" in {file.name for file in gallery.iterdir()}


def test_unknown_module_fails_to_import() -> None:
    for name in ("reference_nodes.tlss", "reference_nodes.bench.speedy", "reference_nodes.tls.speedy"):
        with pytest.raises(ModuleNotFoundError, match=re.escape(name)):
            importlib.import_module(name)


def test_importing_the_package_loads_nothing_that_moved() -> None:
    loaded = python("-c", "import reference_nodes, sys; print(*sys.modules)").split()
    found = {name for name in loaded if name.startswith(("reference_nodes.", "dsdplab", "dsdproto", "trio"))}
    assert found == {"reference_nodes._moved", "dsdproto", "dsdproto.old_paths"}


def test_old_names_are_aliases() -> None:
    for path, names in OLD_NAMES.items():
        module = importlib.import_module(path)
        for old, new in names.items():
            assert getattr(module, old) is getattr(module, new)


def test_old_paths_are_package_attributes() -> None:
    program = "import dsdpmodels, dsdproto.policy; print(dsdpmodels.groups.__name__, dsdproto.policy.pieces.__name__)"
    assert python("-c", program).split() == ["dsdpmodels._cgroups", "dsdproto.policy._prefill_chunking"]


def test_mutation_sites_need_the_current_path() -> None:
    with pytest.raises(ModuleNotFoundError, match="_micro_batching"):
        source_of("dsdproto.policy.abreast")


def test_patched_modules_keep_their_old_names() -> None:
    program = """
from conformance.mutants.patching import Patch, install
install([Patch("dsdproto.policy.gathering", "import annotations", "import annotations; PATCHED = True")])
from dsdproto.policy.gathering import PATCHED, Gathering
print(Gathering.__name__)
"""
    assert python("-c", program) == "BatchDelay\n"


def test_assigning_to_an_old_constant_takes_effect(monkeypatch):
    cache = importlib.import_module("dsdproto.roles.verifier.cache")
    monkeypatch.setattr(cache, "LEAST", 2)
    assert cache.PrefixCache().keep((0, 1), b"", (5, 6), 0.0)
