"""Mutants (nodes with one injected bug) for verifiers whose draft head guesses tokens, and their leaders. An entry
lists name, bug, violated clause, the case that must detect it (`killer`), and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._one_killer import leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

GUESSES, SESSION = "dsdproto.roles.leader._draft_head", "dsdproto.roles.verifier.session"
WITH_HEAD = Patch("dsdpmodels.tm1", "model, model.agreement_q16 < Q16", "model, True")

MUTANTS: tuple[Mutant, ...] = (
    leader("asks-beyond-the-offer", "asks for more draft tokens than are offered", "GS-1", "leader/guesses", Patch(GUESSES, "min(offered(verifier, session), seat.max_nodes)", "min(4 * offered(verifier, session), seat.max_nodes)")),
    leader("guesses-for-the-target-alone", "asks for draft tokens where no drafter may take part", "GS-1", "leader/guesses", Patch(GUESSES, "or not session.max_drafters ", "")),
    leader("takes-any-number-of-guesses", "accepts more draft tokens than it asked for", "GS-2", "leader/guesses-too-many", Patch(GUESSES, "most = asked if", "most = 15 if")),
    leader("takes-guesses-behind-the-end", "accepts draft tokens in the last verdict", "GS-2", "leader/guesses-behind-the-end", Patch(GUESSES, "asked if verdict.finish is None else 0", "asked or 1")),
    leader("takes-any-guess", "accepts a draft token outside the vocabulary", "GS-2", "leader/guesses-outside", Patch(GUESSES, "check_token_ids(guesses,", "check_token_ids((),")),
    leader("takes-any-guess-scores", "accepts scores of another length", "GS-2", "leader/guesses-scores", Patch(GUESSES, "scores is not None and len(scores) != len(guesses)", "False")),
    leader("head-of-nobody", "names another node as the draft head", "GS-3", "leader/guesses", Patch(GUESSES, "node_id=verifier.node_id, model", "node_id=bytes(32), model")),
    Mutant("one-guess-more", "sends two draft tokens where one is asked for", "GS-2", "verifier", ("verifier/guesses",), (WITH_HEAD, Patch(SESSION, "request.guesses or 0", "(request.guesses or 0) + (request.guesses == 1)"))),
)  # fmt: skip
