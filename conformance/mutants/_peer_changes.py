"""Mutants (nodes with one injected bug) for peers that dial, join late, leave or fail. An entry lists role, name, bug,
violated clause, the case that must detect it, and a patch: module, old text, new text."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

CLIENT = "dsdproto.roles.client"
CONNECTION = "dsdproto.connection"
DRAFTER = "dsdproto.roles.drafter"
DRAFT_TREE = "dsdproto.roles.draft_tree"
LEADER = "dsdproto.roles.leader.machine"
ENDING = "dsdproto.roles.leader.ending"
COMMIT = "dsdproto.roles.leader.commit"
ROUNDS = "dsdproto.roles.leader.rounds"
SELECTION = "dsdproto.roles.leader._worker_selection"
WORKERS = "dsdproto.roles.leader.workers"
TLS = "reference_nodes.network.tls"
VERIFIER = "dsdproto.roles.verifier.machine"
VOTER = "dsdproto.roles.voter"


def _dialer(name: str, bug: str, clause: str, case_ids: tuple[str, ...], *patches: Patch) -> Mutant:
    """Return a verifier mutant that misbehaves on the connections that it dials."""
    return Mutant(name, bug, clause, "verifier", tuple(f"verifier-link/{each}" for each in case_ids), patches)


def _mutant(
    role: str, name: str, bug: str, clause: str, case_id: str, module: str, old: str | Unchecked, new: str = ""
) -> Mutant:
    """Return a mutant that replaces ``old`` with ``new`` in ``module``, or disables the selected check."""
    other_roles = ("voter",) if case_id.startswith("leader/quorum") else ("leader",) if role == "voter" else ()
    return Mutant(f"{role}-{name}", bug, clause, role, (case_id,), (Patch(module, old, new),), other_roles)


MUTANTS = (
    # ---------------------------------------------------------------- where it dials
    _dialer("dialer-speaks-first", "sends HELLO when dialing, before it has received one", "C-3", ("dials-and-waits",),
            Patch(CONNECTION, "        if side is Side.ACCEPTOR:\n            self._send_hello()\n", "        self._send_hello()\n"),
            Patch(CONNECTION, "            self._send_hello()\n            self._send_ready()\n", "            self._send_ready()\n")),
    _dialer("dialer-any-certificate", "accepts whoever answers when dialing", "T-3", ("dials-another-cluster", "dials-an-expired-certificate"),
            Patch(TLS, "    return _mutual(ssl.PROTOCOL_TLS_CLIENT, identity, alpn)\n",
                  "    context = _mutual(ssl.PROTOCOL_TLS_CLIENT, identity, alpn)\n    context.verify_mode = ssl.CERT_NONE\n    return context\n")),
    # ---------------------------------------------------------------- client
    _mutant("client", "waits-for-the-lost", "does not resume when the link to its leader is lost", "Q-53", "client/resume-twice", CLIENT,
         '                return self._broken(Failed(None, "E-4", text, cause=event.cause))\n', "                return []\n"),
    # ---------------------------------------------------------------- leader: verifiers
    _mutant("leader", "wrong-refusal", "sends OVERLOADED where it has no such model", "L-3", "leader/open-no-such-model", SELECTION,
         "                refusal = PeerError(ErrorCode.MODEL_UNAVAILABLE, \"L-3\", text)\n", "                refusal = PeerError(ErrorCode.OVERLOADED, \"L-3\", text)\n"),
    _mutant("leader", "trusts-the-failed", "goes back to a verifier that failed the session", "L-9", "leader/verdict-digest", SELECTION,
         "link in session.failed_verifiers or not neighbour", "not neighbour"),
    _mutant("leader", "any-offer", "assigns sessions to nodes without the role verifier", "L-1", "leader/offer-without-role", SELECTION,
         " or not neighbour.does(Role.VERIFIER):", ":"),
    _mutant("leader", "late-verifiers-idle", "leaves verifiers idle that come while a session waits", "L-4", "leader/verifier-returns", LEADER,
         Unchecked(within="_link_up", about="verifier")),
    _mutant("leader", "begins-again", "has the next verifier begin at the prompt", "L-4", "leader/verifier-dies", SELECTION,
         "        committed=session.committed,\n", "        committed=(),\n"),
    _mutant("leader", "forgets-who-ended", "counts sessions that have ended", "L-2", "leader/overloaded", ENDING,
         "    leader.sessions.pop(session.id, None)\n", ""),
    _mutant("leader", "closes-as-full", "reports after CLOSE that the length was reached", "S-15", "leader/close", LEADER,
         "ending.end(self, session, Finish.CLOSED)", "ending.end(self, session, Finish.LENGTH)"),
    # ---------------------------------------------------------------- leader: drafters
    _mutant("leader", "late-drafters-idle", "leaves drafters idle that come in the middle of a stream", "L-12", "leader/drafter-comes-late", LEADER,
         "                workers.attach_drafters(self, session)\n", ""),
    _mutant("leader", "drafters-begin-again", "gives a drafter that comes late the prompt alone", "L-12", "leader/drafter-comes-late", WORKERS,
         "            committed=session.committed,\n            credit=credit,\n", "            committed=(),\n            credit=credit,\n"),
    _mutant("leader", "last-origin", "credits the last drafter of a node", "TRIE-12", "leader/origin", ROUNDS,
         "origins[index] = int(node.sources[0])", "origins[index] = int(node.sources[-1])"),
    _mutant("leader", "wrong-books", "counts as wasted what it never drafted", "S-19", "leader/drafters-mixed", "dsdproto.roles.leader.session",
         "            waste[cause] += count\n", "            waste[cause] += count + 1\n"),
    _mutant("leader", "any-length-sent", "sends frames longer than the receiver accepts", "L-11", "leader/max-payload", CONNECTION,
         Unchecked("F-2")),
    _mutant("leader", "any-channels", "opens more channels than the peer accepts", "CH-5", "leader/max-channels", CONNECTION,
         Unchecked("CH-5", about="limits")),
    # ---------------------------------------------------------------- leader: voters
    _mutant("leader", "forgets-who-was-there", "names no voter that was there before", "Q-4", "leader/quorum-member-away", COMMIT,
         "    away = [hello for node_id, hello in reversed([*met.items()]) if node_id not in here]\n", "    away = []\n"),
    _mutant("leader", "never-resigns", "continues asking where no majority promises", "Q-43", "leader/quorum-not-founded", COMMIT,
         Unchecked(within="tick", about="weak")),
    # ---------------------------------------------------------------- verifier and drafter
    _mutant("verifier", "begins-at-the-prompt", "begins at the prompt, whatever is committed", "V-4", "verifier/assign-in-the-middle", "dsdproto.roles.verifier.checks",
         "    chain = chain_of(contract, assign.committed)\n", "    chain = chain_of(contract)\n"),
    _mutant("verifier", "one-fate", "drops all sessions when one link is lost", "E-3", "verifier/link-lost", VERIFIER,
         "for key in [key for key in self.sessions if key[0] == event.link]:", "for key in list(self.sessions):"),
    _mutant("drafter", "one-fate", "drops all sessions when one link is lost", "E-3", "drafter/link-lost", DRAFTER,
         "for key in [key for key in self.sessions if key[0] == event.link]:", "for key in list(self.sessions):"),
    _mutant("drafter", "behind-the-end", "keeps drafting after the end of the stream", "D-16", "drafter/end-of-stream", DRAFT_TREE,
         "        if node.position < self.end and node.token not in self.stop_tokens:\n", "        if True:\n"),
    _mutant("drafter", "one-step", "drafts one step and waits for the leader", "D-16", "drafter/drafts-ahead", DRAFT_TREE,
         "        for node in self.open:\n            if len(found)", "        for node in ():\n            if len(found)"),
    # ---------------------------------------------------------------- voter
    _mutant("voter", "two-leaders", "keeps the older of two channels of its leader", "Q-16", "voter/one-channel", VOTER,
         "            effects.append(Refuse(*seat.leader, PeerError(ErrorCode.SESSION_EXISTS, \"Q-16\", text)))\n", ""),
    _mutant("voter", "tries-once", "tries to take over once only", "Q-42", "voter/takeover-again", VOTER,
         "            self._suspect(seat, now, effects)\n            effects.append(Tell(Role.LEADER, take_over))\n", "            effects.append(Tell(Role.LEADER, take_over))\n"),
    _mutant("voter", "any-group", "accepts a group that it is not in", "Q-11", "voter/enlist-not-a-member", VOTER,
         Unchecked("Q-11", about="node_id")),
)  # fmt: skip
