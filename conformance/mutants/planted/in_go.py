"""Session and connection lifecycle bugs to inject into the Go example, to see whether the suite finds them. An entry
lists name, bug, violated clause, role, and edits: file, old text, new text."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.planted.errors import Edit, Planted

IN_GO = (
    # Drafters are not released when a session fails, so they leak its prompt and its session slot.
    Planted("go-keeps-drafters-of-failed-sessions", "tells the drafters of a session that failed nothing: they keep its prompt and a place", "L-13", "leader",
            (Edit("node/leader.go", "\tclient := s.client\n\ts.release()\n", "\tclient := s.client\n\ts.seats = nil\n\ts.release()\n"),)),
    Planted("go-keeps-verifier-of-lost-clients", "keeps the verifier of a session whose client has gone", "L-13", "leader",
            (Edit("node/leader.go", "\ts.client = nil\n\tif s.quorum == nil || !s.opened {\n", "\ts.client, s.verifier = nil, nil\n\tif s.quorum == nil || !s.opened {\n"),)),
    # Fails over to a verifier whose logits are not bit-identical.
    Planted("go-another-profile", "goes on from another numeric profile than OPENED said when a verifier is lost", "L-5", "leader",
            (Edit("node/verifying.go", "if s.model != \"\" && (s.model != offer.Name || !bytes.Equal(s.profile, noProfile) && !bytes.Equal(s.profile, offer.Profile)) {",
                  "if s.model != \"\" && s.model != offer.Name {"),
             Edit("node/verifying.go", "if s.model != \"\" && (s.model != m.Model || !bytes.Equal(s.profile, noProfile) && !bytes.Equal(s.profile, m.Profile)) {",
                  "if s.model != \"\" && s.model != m.Model {"))),
    Planted("go-seats-who-left", "attaches a drafter again over the link over which it left the session", "D-13", "leader",
            (Edit("node/drafters.go", "\t\t\ts.left[d.port.link] = true\n\t\t\ts.attach()\n", "\t\t\ts.attach()\n"),)),
    Planted("go-rounds-count-on", "goes on counting rounds at the next verifier, where they begin at 1", "V-2", "leader",
            (Edit("node/verifying.go", "Round: s.judged.Verdicts + 1,", "Round: s.rounds + 1,"),)),
    Planted("go-waits-for-a-verifier-for-ever", "waits without a bound for a verifier once the last one is lost", "L-4", "leader",
            (Edit("node/verifying.go", "verifierPatience = 10 * time.Second", "verifierPatience = 10 * time.Hour"),)),
    # Leaks session slots on disconnect.
    Planted("go-drafter-keeps-places", "keeps the place of each session whose link was lost, until it is full", "CH-8", "drafter",
            (Edit("node/drafter.go", "\tp.lost = func(*wire.Refusal) { over() }\n\tp.send(&wire.Attached", "\tp.lost = func(*wire.Refusal) {}\n\tp.send(&wire.Attached"),)),
    # Resets the flow control limit when a message omits it.
    Planted("go-drafter-forgets-its-credit", "has all its credit again with the next ADVANCE that names none", "D-6", "drafter",
            (Edit("node/drafter.go", "d.credit, d.window = wire.Or(m.Credit, d.credit), ", "d.credit, d.window = wire.Or(m.Credit, 48), "),)),
    Planted("go-follower-counts-anew", "expects round 1 again after FOLLOW", "V-14", "verifier",
            (Edit("protocol/rounds.go", "\tr.Prefix.Append(m.Tokens...)\n\treturn nil\n", "\tr.Prefix.Append(m.Tokens...)\n\tr.Verdicts = 0\n\treturn nil\n"),)),
    Planted("go-client-takes-another-model", "takes tokens of another model without a word after an interruption", "S-14", "client",
            (Edit("protocol/held.go", "\treturn CheckTarget(h.Contract, m.Model, m.Profile)\n", "\tif len(h.Tokens) > 0 {\n\t\treturn nil\n\t}\n\treturn CheckTarget(h.Contract, m.Model, m.Profile)\n"),)),
    Planted("go-client-gives-up", "gives a stream up at the first ERROR, though other members of the group would go on with it", "Q-53", "client",
            (Edit("node/client.go", "why != nil && why.Code == wire.PrefixUnknown", "why != nil"),)),
    # Loses the end-of-stream flag when it reloads its log.
    Planted("go-finished-without-an-end", "has no end of a finished answer after a restart: readers wait for ever", "Q-60", "voter",
            (Edit("node/store.go", "\t\trefusal = l.Commit(m)\n", "\t\trefusal = l.Commit(m)\n\t\tl.Ended = false\n"),
             Edit("protocol/ledger.go", "return l.Leader == nil && !l.Ended\n", "return l.Leader == nil && !l.Ended && l.Finish == nil\n"))),
    Planted("go-takes-over-without-bounds", "attaches drafters after a takeover that the client did not allow", "ROLE-1", "leader",
            (Edit("node/leader.go", "s.opened, s.max, s.followers = true, ledger.Drafters, ledger.Followers", "s.opened, s.max, s.followers = true, 8, ledger.Followers"),)),
    Planted("go-resigns-with-its-verifier", "keeps its verifier when it resigns", "Q-43", "leader",
            (Edit("node/quorum.go", "\tq.dismiss(reason)\n\tq.fail(why)\n", "\tq.dismiss(reason)\n\tq.verifier = nil\n\tq.fail(why)\n"),)),
    Planted("go-pings-once", "sends one PING in the life of a link", "H-1", "leader",
            (Edit("node/link.go", "case silent >= interval && !l.Pinged():", "case silent >= interval && l.pings == 0:"),)),
    Planted("go-resigns-as-if-ended", "tells its voters that the session has ended when it resigns in the middle of it", "Q-43", "leader",
            (Edit("node/quorum.go", "\treason := uint64(wire.DismissResigned)\n\tif !q.opened {\n", "\treason := uint64(wire.DismissSessionEnded)\n\tif !q.opened {\n"),)),
)  # fmt: skip
