"""Aliases for this package's moved modules and renamed names. See :mod:`dsdproto.old_paths`."""

from dsdproto import old_paths

MOVED: dict[str, str] = {
    "conformance.chaos.casting": "conformance.chaos._node_assignment",
    "conformance.live.cases_lives.around": "conformance.live.cases_lives._mock_peers",
    "conformance.live.cases_room": "conformance.live.cases_resource_leaks",
    "conformance.live.foreign": "conformance.live._other_models",
    "conformance.live.refusals": "conformance.live._error_checks",
    "conformance.live.seating": "conformance.live._mock_head",
    "conformance.live.settling": "conformance.live._final_checks",
    "conformance.live.story": "conformance.live._random_scenario",
    "conformance.mutants._entrance": "conformance.mutants._access",
    "conformance.mutants._guesses": "conformance.mutants._draft_head",
    "conformance.mutants._remembering": "conformance.mutants._response_history",
    "conformance.mutants.broken_company": "conformance.mutants._peer_changes",
    "conformance.mutants.broken_guesses": "conformance.mutants._spec_misreadings",
    "conformance.mutants.places": "conformance.mutants._mutation_sites",
    "conformance.mutants.warm": "conformance.mutants._fork_server",
    "conformance.reach._answers": "conformance.reach._responses",
    "conformance.reach.places": "conformance.reach._listen_addresses",
    "conformance.referee.counting": "conformance.referee._vote_tally",
    "conformance.referee.leads": "conformance.referee._leader_state",
    "conformance.referee.seats": "conformance.referee._channels",
    "conformance.stories": "conformance._extra_scenarios",
    "conformance.teaching": "conformance._implementation_order",
    "conformance.versions.asked": "conformance.versions._case_selection",
    "conformance.wording": "conformance._formatting",
}
"""New import path by old path."""
OLD_NAMES: dict[str, dict[str, str]] = {
    "conformance.chaos._node_assignment": {"Casting": "NodeAssignment"},
    "conformance.chaos.cases_lives": {"TownLife": "ClusterScenario"},
    "conformance.chaos.cases_restarts": {"RestartLife": "RestartScenario"},
    "conformance.door.mixed": {"MixedDoor": "MixedAdapter"},
    "conformance.live._final_checks": {"MOST": "MAX_FINDINGS"},
    "conformance.live._mock_head": {"Seating": "MockHead"},
    "conformance.live._random_scenario": {"Life": "RandomScenario"},
    "conformance.live.cases_lives.client": {"ClientLife": "ClientScenario"},
    "conformance.live.cases_lives.drafter": {"DrafterLife": "DrafterScenario"},
    "conformance.live.cases_lives.group": {"GroupLife": "GroupScenario"},
    "conformance.live.cases_lives.leader": {"LeaderLife": "LeaderScenario"},
    "conformance.live.cases_lives.verifier": {"VerifierLife": "VerifierScenario"},
    "conformance.live.cases_lives.voter": {"VoterLife": "VoterScenario", "Voting": "VotingScenario"},
    "conformance.live.cases_state": {"Holding": "CachedSession"},
    "conformance.live.judge": {"Judge": "ConnectionChecker"},
    "conformance.mutants._mutation_sites": {"MOST_LINES": "MAX_LINES"},
    "conformance.mutants.sweep": {"Found": "SiteResult", "PATIENCE": "TIMEOUT_FACTOR"},
    "conformance.reach.command": {"KEPT_LINES": "MAX_OUTPUT_LINES", "Running": "RunningCommand"},
    "conformance.reach.exec": {"ExecTestee": "ExecClient"},
    "conformance.referee": {"Debt": "Obligation", "Judge": "ConnectionChecker"},
    "conformance.referee._channels": {"Seat": "ObservedChannel"},
    "conformance.referee._leader_state": {"Lead": "LeaderSession"},
    "conformance.referee.connection": {"Judge": "ConnectionChecker"},
    "conformance.referee.deliveries": {"ClientSeat": "ClientChannel", "ReaderSeat": "ResumeChannel"},
    "conformance.referee.drafts": {"DraftSeat": "DraftChannel"},
    "conformance.referee.history": {"Debt": "Obligation", "SeatView": "ChannelView", "Told": "Observation"},
    "conformance.referee.verdicts": {"PATIENCE": "VERDICT_TIMEOUT_S", "VerifySeat": "VerifyChannel"},
    "conformance.referee.votes": {"CommitSeat": "CommitChannel"},
}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)
