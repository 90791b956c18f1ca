"""Import hook that keeps the import paths and names of earlier releases working, as aliases.

The tables of ``dsdproto`` are here, and those of other packages in their ``_moved.py``. The aliases are for external
programs and the files in ``.ci/untyped``. All other code uses the new paths and names.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType

LEADER = "balance commit following rounds session totals waiting workers"
MOVED = {f"dsdproto.roles.leader_{name}": f"dsdproto.roles.leader.{name}" for name in LEADER.split()}
VERIFIER = "cache capacity checks followers grammars memory room session turns"
MOVED |= {f"dsdproto.roles.verifier_{name}": f"dsdproto.roles.verifier.{name}" for name in VERIFIER.split()}
MOVED |= {
    "dsdproto.policy.fronts": "dsdproto.policy.shared_prefixes",
    "dsdproto.roles.leader_fronts": "dsdproto.roles.leader.shared_prefixes",
    "dsdproto.roles.verifier_shelf": "dsdproto.roles.verifier._prefix_cache.entries",
    "dsdproto.roles.verifier_state": "dsdproto.roles.verifier.exchange",
    "dsdproto.roles.leader_seats": "dsdproto.roles.leader.choosing",
}
MOVED |= {
    "dsdproto.madeup": "dsdproto._testing",
    "dsdproto.policy.abreast": "dsdproto.policy._micro_batching",
    "dsdproto.policy.following": "dsdproto.policy._followers",
    "dsdproto.policy.gathering": "dsdproto.policy._batch_delay",
    "dsdproto.policy.pace": "dsdproto.policy._draft_speedup",
    "dsdproto.policy.pieces": "dsdproto.policy._prefill_chunking",
    "dsdproto.policy.placement": "dsdproto.policy._migration",
    "dsdproto.policy.splitting": "dsdproto.policy._layer_split",
    "dsdproto.policy.worth": "dsdproto.policy._drafter_backoff",
    "dsdproto.roles.engine_seat": "dsdproto.roles._external_verifier",
    "dsdproto.roles.group": "dsdproto.roles._pipeline_stages",
    "dsdproto.roles.judging": "dsdproto.roles._tree_verification",
    "dsdproto.roles.leader.audit_book": "dsdproto.roles.leader._audit_queue",
    "dsdproto.roles.leader.changing_over": "dsdproto.roles.leader._failover",
    "dsdproto.roles.leader.choosing": "dsdproto.roles.leader._worker_selection",
    "dsdproto.roles.leader.following": "dsdproto.roles.leader._followers",
    "dsdproto.roles.part": "dsdproto.roles._pipeline_state",
    "dsdproto.roles.stage_seat": "dsdproto.roles._stage_client",
    "dsdproto.roles.verifier.cache": "dsdproto.roles.verifier._prefix_cache.entries",
    "dsdproto.roles.verifier.exchange": "dsdproto.roles.verifier._prefix_cache.downloads",
    "dsdproto.roles.verifier.memory": "dsdproto.roles.verifier._prefix_cache.memory",
    "dsdproto.roles.verifier.reading": "dsdproto.roles.verifier._prefill_tail",
    "dsdproto.roles.verifier.room": "dsdproto.roles.verifier._admission",
    "dsdproto.roles.verifier.turns": "dsdproto.roles.verifier._task_selection",
    "dsdproto.state.holder": "dsdproto.state._sender",
    "dsdproto.state.taker": "dsdproto.state._receiver",
}
"""New import path by old path, for the modules of ``dsdproto``."""
OLD_NAMES: dict[str, dict[str, str]] = {
    "dsdproto.policy._batch_delay": {
        "Gathering": "BatchDelay",
        "NOBODY": "NO_SESSIONS",
        "SLACK": "LATE_FACTOR",
        "patience": "plan_wait",
    },
    "dsdproto.policy._draft_speedup": {"CROWD": "MAX_OTHER_LOAD", "GAIN": "SMOOTHING", "READY": "PREFILL_ROUNDS"},
    "dsdproto.policy._drafter_backoff": {"Worth": "MarginalGain"},
    "dsdproto.policy._followers": {"Following": "FollowerPolicy", "Place": "FollowerCandidate"},
    "dsdproto.policy._layer_split": {
        "Holding": "LayerRange",
        "chain": "assign_layers",
        "offered": "slots_to_offer",
        "usable": "usable_slots",
    },
    "dsdproto.policy._micro_batching": {"GAIN": "MIN_SAVING"},
    "dsdproto.policy._migration": {"Stay": "MigrationCosts"},
    "dsdproto.policy._prefill_chunking": {
        "LEAST": "MIN_CHUNK",
        "MOST_ALONE": "MAX_ALONE",
        "MOST_SECONDS": "MAX_SECONDS",
        "Pieces": "ChunkSizer",
    },
    "dsdproto.policy.admission": {"GAIN": "SMOOTHING", "IDLE_AFTER": "IDLE_TIMEOUT_S"},
    "dsdproto.policy.shared_prefixes": {"KEPT": "RETENTION_S", "LONGEST": "MAX_INDEXED_TOKENS", "MOST": "MAX_BLOCKS"},
    "dsdproto.roles._external_verifier": {"EngineSeats": "ExternalVerifier"},
    "dsdproto.roles._pipeline_stages": {"GROUP": "GROUP_TIMER", "MOMENT": "MIN_TIMER_DELAY_S", "SHUNNED": "COOLDOWN_S"},
    "dsdproto.roles._pipeline_state": {"Part": "RemoteLayers"},
    "dsdproto.roles._stage_client": {
        "FIXED": "OVERHEAD_ROWS",
        "GAIN": "RTT_SMOOTHING",
        "LEAST": "MIN_TIMEOUT_S",
        "Piece": "RowChunk",
        "ROUNDS": "TIMEOUT_FACTOR",
        "SEATING": "SEATED_TIMEOUT_S",
        "StageSeat": "StageClient",
        "UNKNOWN": "INITIAL_TIMEOUT_S",
        "cut": "split_rows",
    },
    "dsdproto.roles.head": {"COME_BACK": "RETRY_AFTER_S"},
    "dsdproto.roles.layout": {
        "about_other_files": "revision_advice",
        "cut": "build_layout",
        "of_other_files": "is_other_revision",
        "unlike": "has_other_profile",
    },
    "dsdproto.roles.leader._audit_queue": {
        "AuditBook": "AuditQueue",
        "LATEST": "MAX_CONTRADICTIONS",
        "MOST_TOKENS": "MAX_TOKENS",
        "Part": "AuditSpan",
        "Running": "RunningAudit",
    },
    "dsdproto.roles.leader._failover": {
        "ABREAST": "MAX_STANDBY_LAG",
        "CLOSE": "MAX_SWITCH_LAG",
        "QUIET_LEAST": "MIN_TIMEOUT_S",
        "QUIET_ROUNDS": "TIMEOUT_ROUNDS",
        "change_over": "promote_follower",
        "is_abreast": "is_caught_up",
        "leave": "switch_to_follower",
        "leaves": "is_draining",
        "move": "switch_if_draining",
        "patience": "failover_timeout",
    },
    "dsdproto.roles.leader._followers": {
        "ABREAST": "MAX_STANDBY_LAG",
        "ASK_AGAIN": "RETRY_AFTER_S",
        "GATHER": "FOLLOW_BATCH_TOKENS",
        "GATHER_SECONDS": "FOLLOW_BATCH_S",
        "WHOLE": "FULL_UTILIZATION",
        "begin": "add_follower",
        "load_told": "on_capacity",
        "look_after": "update_followers",
    },
    "dsdproto.roles.leader._worker_selection": {
        "WORTH_FETCHING": "MIN_FETCH_GAIN",
        "answers_of": "target_info_of",
        "assign_of": "build_assign",
        "check_wishes": "check_features",
        "drafters_in_turn": "order_drafters",
        "speaks_of": "supports_contract",
    },
    "dsdproto.roles.leader.audits": {
        "ASK_AGAIN": "RETRY_AFTER_S",
        "LONGEST": "AUDIT_TIMEOUT_S",
        "LOOK_EVERY": "POLL_INTERVAL_S",
        "WHOLE": "FULL_UTILIZATION",
        "can_judge": "can_audit",
        "from_judge": "from_auditor",
        "gone": "requeue",
        "judges_at_all": "is_auditor",
        "look": "schedule_audits",
        "said": "record_span",
    },
    "dsdproto.roles.leader.balance": {
        "LEAST_LEFT": "MIN_LEFT",
        "LONGEST": "MIGRATION_TIMEOUT_S",
        "arrive": "complete_migration",
        "look": "rebalance",
    },
    "dsdproto.roles.leader.commit": {
        "MAX_MET": "MAX_KNOWN_VOTERS",
        "ask_members": "enlist_members",
        "meet": "track_voter",
    },
    "dsdproto.roles.leader.ending": {"let_go": "release_workers"},
    "dsdproto.roles.leader.links": {"Neighbour": "Peer"},
    "dsdproto.roles.leader.old_calls": {"LEFT": "MOVED_TO"},
    "dsdproto.roles.leader.rounds": {"AS_GOOD": "COMPARISON_RATIO", "OVERHEAD_GAIN": "OVERHEAD_SMOOTHING"},
    "dsdproto.roles.leader.session": {
        "Answers": "TargetInfo",
        "DrafterSeat": "DrafterHandle",
        "EVERYTHING": "ALL_TOKENS_SENT",
        "Guess": "HeadDraft",
        "VerifierSeat": "VerifierHandle",
    },
    "dsdproto.roles.leader.shared_prefixes": {"read": "record_prefix"},
    "dsdproto.roles.leader.state": {"Seat": "ChannelOwner"},
    "dsdproto.roles.leader.totals": {"MOST_GUESTS": "MAX_GUESTS"},
    "dsdproto.roles.leader.waiting": {"spread": "move_oldest_queued"},
    "dsdproto.roles.leader.workers": {
        "AS_GOOD": "COMPARISON_RATIO",
        "NEWS_EVERY": "PROGRESS_INTERVAL_S",
        "Seat": "ChannelOwner",
        "UNHEARD": "TIMEOUT_PER_POSITION_S",
        "open_up": "send_opened",
        "resting": "all_paused",
        "weigh": "record_contributions",
    },
    "dsdproto.roles.stage": {"said": "format_layers"},
    "dsdproto.roles.verifier._admission": {
        "LATEST": "MAX_PROGRESS_INTERVAL_S",
        "MAKE_ROOM": "EVICTION_TIMER",
        "READ": "PREFILL_DONE",
        "SOONEST": "MIN_PROGRESS_INTERVAL_S",
    },
    "dsdproto.roles.verifier._prefix_cache.downloads": {
        "Computing": "TransferSession",
        "LATE": "TIMEOUT_TIMER",
        "SAVED": "MAX_BUDGET_S",
        "SENT": "SENT_TIMER",
        "SHARE": "TIME_DIVISOR",
        "SHUNNED": "COOLDOWN_S",
        "STEP": "MIN_BUDGET_S",
        "TURN": "BUDGET_TIMER",
    },
    "dsdproto.roles.verifier._prefill_tail": {
        "OPENS": "GRAMMAR_TIMER",
        "OPENS_WITHIN": "GRAMMAR_WAIT_S",
        "next_piece": "next_chunk",
    },
    "dsdproto.roles.verifier._prefix_cache.memory": {"Errands": "CacheOperations", "Memory": "PrefixReuse"},
    "dsdproto.roles.verifier._prefix_cache.entries": {
        "FEW": "MIN_FORK",
        "KEPT_SECONDS": "RETENTION_S",
        "LEAST": "MIN_PREFIX",
        "Left": "CachedPrefix",
        "MOST": "MAX_PREFIXES",
    },
    "dsdproto.roles.verifier.capacity": {
        "EVERY": "REPORT_INTERVAL_S",
        "SPAN": "UTILIZATION_WINDOW_S",
        "STEP": "MIN_UTILIZATION_CHANGE",
        "WHOLE": "FULL_UTILIZATION",
    },
    "dsdproto.roles.verifier.checks": {"Asked": "SessionView"},
    "dsdproto.roles.verifier.followers": {
        "MOST_OWED": "MAX_OWED",
        "PIECE": "FOLLOWER_CHUNK_SIZE",
        "QUIET": "IDLE_AFTER_S",
        "Reader": "FollowedSession",
        "SHARE": "TIME_SHARE_DIVISOR",
    },
    "dsdproto.roles.verifier.jobs": {"begin": "start_next_job", "gather": "delay_next_batch"},
    "dsdproto.roles.verifier.leaving": {"give_up_room": "release_kv_state"},
    "dsdproto.roles.verifier.requests": {
        "grammar_opened": "on_grammar_compiled",
        "take_follow": "handle_follow",
        "take_verify": "handle_verify",
        "welcome": "on_admitted",
    },
    "dsdproto.roles.verifier.results": {"take_result": "handle_result"},
    "dsdproto.sampling.adjust": {"MOST": "MAX_LOGIT"},
    "dsdproto.state._receiver": {"Portion": "FetchState", "Taker": "KvReceiver"},
    "dsdproto.state._sender": {
        "AHEAD": "READ_AHEAD_BLOCKS",
        "Holder": "KvSender",
        "IDLE": "IDLE_TIMEOUT_S",
        "KEPT": "MAX_BUFFERED_BYTES",
        "MOST": "MAX_TRANSFERS",
        "PIECE": "MAX_QUEUED_BYTES",
    },
    "dsdproto.wire.flat": {"LONGER": "ARGUMENT_DECODERS", "SHORTEST": "ARGUMENT_ENCODERS"},
    "dsdproto.wire.logprobs": {"UNITS": "COST_UNITS_PER_BIT"},
}
"""For each module, the new name by old name."""
CHANGED = frozenset(
    f"dsdproto.roles.leader_{name}" for name in ["balance", "commit", "following", "seats", "waiting", "workers"]
)
"""Old paths of modules whose function signatures changed. They provide wrappers with the old signatures."""


def present(path: str, moved: Mapping[str, str]) -> str | None:
    """Return the new path of a module if it or one of its parent packages has moved, otherwise None."""
    parts = path.split(".")
    for end in range(len(parts), 1, -1):
        if now := moved.get(".".join(parts[:end])):
            now = ".".join([now, *parts[end:]])
            return present(now, moved) or now  # It may have moved again.
    return None


class _Loader(Loader):
    """Loader that resolves an old path to the module at the new path."""

    def __init__(self, now: str) -> None:
        self.now = now

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever is in sys.modules after this call. Returning the module from create_module
        # instead would overwrite its __spec__ with that of the old name.
        now = importlib.import_module(self.now)
        if module.__name__ in CHANGED:
            vars(module).update(importlib.import_module("dsdproto.roles.leader.old_calls").offered(now))
        else:
            sys.modules[module.__name__] = now

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the moved module's code, so that ``python -m`` works with an old path."""
        spec = importlib.util.find_spec(self.now)
        assert spec is not None and isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(self.now)


class _AliasedModule(ModuleType):
    """Module on which assigning to an old name, such as a limit, still takes effect."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if new := _FINDER.old_names[self.__name__].get(name):
            super().__setattr__(new, value)


class AliasingLoader(SourceFileLoader):
    """Source loader that also gives a module its old names, and a package its old submodules."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for old, new in _FINDER.old_names.get(self.name, {}).items():
            setattr(module, old, getattr(module, new))
        if self.name in _FINDER.old_names:
            module.__class__ = _AliasedModule
        if self.name in _FINDER.parents:
            _expose_submodules(module)


def _expose_submodules(package: ModuleType) -> None:
    """Resolve ``package.old`` on first use. Importing a module used to set that attribute as a side effect."""

    def resolve(name: str) -> ModuleType:
        path = f"{package.__name__}.{name}"
        if path not in _FINDER.moved:
            raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")
        return importlib.import_module(path)

    vars(package).setdefault("__getattr__", resolve)


class _Finder(MetaPathFinder):
    """Finder for old paths. It runs first, so that a stale file from another version is not imported as a duplicate."""

    def __init__(self) -> None:
        self.moved: dict[str, str] = {}
        self.old_names: dict[str, Mapping[str, str]] = {}
        self.parents: set[str] = set()  # packages that a module has moved out of

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        now = present(fullname, self.moved)
        if now is None and (fullname in self.old_names or fullname in self.parents):
            spec = PathFinder.find_spec(fullname, path)
            if spec is not None and isinstance(spec.loader, SourceFileLoader):
                spec.loader = AliasingLoader(fullname, spec.loader.path)
            return spec
        there = importlib.util.find_spec(now) if now else None
        if there is None:
            return None
        package = there.submodule_search_locations is not None
        return ModuleSpec(fullname, _Loader(there.name), origin=there.origin, is_package=package)


_FINDER = _Finder()


def current_path(path: str) -> str:
    """Return the path under which a module is loaded. Its top-level package must have been imported."""
    return present(path, _FINDER.moved) or path


def install(moved: Mapping[str, str], old_names: Mapping[str, Mapping[str, str]] = OLD_NAMES) -> None:
    """Make old paths and names importable. Call this before the modules in ``old_names`` are imported."""
    _FINDER.moved.update(moved)
    _FINDER.old_names.update(old_names)
    for path in moved:
        parent = path.rpartition(".")[0]
        _FINDER.parents.add(parent)
        if parent in sys.modules:
            _expose_submodules(sys.modules[parent])
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
