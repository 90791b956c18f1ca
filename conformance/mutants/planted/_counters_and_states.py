"""Bugs in the Go example for the cases `counters/*` and `transitions/*`, each by the id of a case that detects it."""

from __future__ import annotations

from conformance.mutants.planted.errors import Edit, Planted


def _bug(case_id: str, clause: str, description: str, *edits: Edit) -> tuple[str, Planted]:
    """Return (case id, bug) for a bug that violates ``clause``. Each edit gives file, old text and new text."""
    name = case_id.removeprefix("counters/").removeprefix("transitions/").replace("/", "-")
    return case_id, Planted(f"go-{name}", description, clause, name.partition("-")[0], edits)


WRITTEN_WITH_CASES = dict([
    _bug("counters/client-resume-16-bits", "Q-50", "sends 16 bits of its position in RESUME",
         Edit("node/client.go", "Position: s.held.Position", "Position: s.held.Position & 0xffff")),
    _bug("counters/drafter-ref-16-bits", "D-7", "looks up `ref` by 16 bits",
         Edit("protocol/drafts.go", "d.nodes[m.Ref-1] == nil", "d.nodes[uint16(m.Ref-1)] == nil")),
    _bug("counters/verifier-verify-round-alias", "V-2", "compares 16 bits of `round`",
         Edit("protocol/verify.go", "m.Round != r.Verdicts+1", "uint16(m.Round) != uint16(r.Verdicts+1)")),
    _bug("counters/leader-ref-16-bits", "D-7", "sends 16 bits of `ref`",
         Edit("protocol/drafts.go", "uint64(at.numbers[0])", "uint64(uint16(at.numbers[0]))")),
    _bug("counters/voter-view-32-bits", "Q-10", "compares views as signed 32-bit integers",
         Edit("protocol/ledger.go", "m.View < l.Promised", "int32(m.View) < int32(l.Promised)")),
    _bug("transitions/client-flood-limit-when-resumed", "C-11", "stops counting useless frames after RESUME",
         Edit("node/client.go", "s.port != nil {\n", "s.port != nil {\nb.link.counted = time.Time{}\n"),
         Edit("node/link.go", "\tnow := time.Now()\n", "if l.counted.IsZero() { return }\nnow := time.Now()\n")),
    _bug("transitions/drafter-pause-after-window", "D-6", "takes a new window as credit",
         Edit("node/drafter.go", "wire.Or(m.Credit, d.credit)", "wire.Or(m.Credit, wire.Or(m.Window, d.credit))")),
    _bug("transitions/verifier-heartbeat-when-idle", "H-3", "never times out a link that has channels",
         Edit("node/link.go", "case silent >= 4*interval &&", "case len(l.Channels) == 0 && silent >= 4*interval &&")),
    _bug("transitions/leader-resignation-timer-restarts", "Q-43", "adds up all the time without a majority",
         Edit("node/quorum.go", "q.majority = time.Now()", "q.majority = q.majority.Add(watchTime)")),
    _bug("transitions/voter-handshake-timer", "C-5", "restarts the handshake timeout at HELLO",
         Edit("node/link.go", "if !l.wasOpen {", "if !l.wasOpen && l.PeerHello() == nil {"),
         Edit("node/link.go", "\tcase *wire.Hello:\n", """\tcase *wire.Hello:
             l.node.after(handshakeTime, func() {
                 if !l.wasOpen { l.fail(wire.Refuse(wire.HandshakeTimeout, "C-5", "not open")) }
             })\n""")),
    _bug("transitions/leader-channels-full", "L-2", "reports a full `max_channels` as CONTEXT_TOO_LONG",
         Edit("node/verifying.go", "if best.full() {", "if false {")),
    _bug("transitions/verifier-volume", "C-12", "sends at most 32 STATUS messages in a row",
         Edit("node/link.go", "\t\tl.send(0, &wire.Status{", "if l.useless > 32 { return }\nl.send(0, &wire.Status{")),
    _bug("transitions/drafter-draft-volume", "D-10", "loses a PROPOSE while many sessions draft",
         Edit("node/drafter.go", "\td.port.send(m)\n", "if d.port.node.drafting < 8 || sent > 0 { d.port.send(m) }")),
    _bug("transitions/drafter-sustained-rate", "C-11", "refills its flood allowance only for whole seconds",
         Edit("node/link.go", "now.Sub(l.counted).Seconds()", "now.Sub(l.counted).Truncate(time.Second).Seconds()")),
    _bug("transitions/drafter-crossing", "H-2", "forgets its PING when it accepts a session",
         Edit("protocol/connection.go", "\t\tc.requests++\n", "c.requests++\ncase *wire.Attached:\nc.pings = nil\n")),
    _bug("transitions/drafter-frame-limit-when-dialer-awaits-ready", "F-2", "raises the limit with its own READY",
         Edit("protocol/connection.go", "!c.peer.ready || c.own.hello == nil", "!c.own.ready")),
    _bug("drafter/numbers-beyond-16-bits", "D-4", "truncates draft numbers to 16 bits",
         Edit("protocol/drafts.go", "d.nodes[m.Ref-1] == nil", "d.nodes[uint16(m.Ref-1)] == nil")),
])  # fmt: skip

HELD_OUT = dict([
    _bug("counters/verifier-position-16-bits", "S-9", "counts generated tokens in 16 bits",
         Edit("protocol/prefix.go", "if made >= int64(", "if int64(uint16(made)) >= int64(")),
    _bug("counters/leader-position-16-bits", "S-8", "sends 16 bits of the position in BLOCK",
         Edit("node/leader.go", "Block{Position: s.delivered}", "Block{Position: s.delivered & 0xffff}")),
    _bug("counters/leader-takeover-height-16-bits", "Q-39", "stores the height of a vote in 16 bits",
         Edit("node/quorum.go", "m.vote = vote.Height", "m.vote = vote.Height & 0xffff")),
    _bug("counters/voter-position-16-bits", "Q-17", "compares committed positions in 16 bits",
         Edit("protocol/ledger.go", "if m.Position > l.Committed {", "if uint16(m.Position) > uint16(l.Committed) {")),
    _bug("counters/drafter-channel-32-bits", "CH-4", "compares closed channel numbers as signed integers",
         Edit("protocol/channel.go", "return number <= c.peer.highest",
              "return int32(number) <= int32(c.peer.highest)")),
    _bug("counters/client-end-position-alias", "S-10", "compares 16 bits of the position in END",
         Edit("protocol/held.go", "m.Position != h.Position || ", "uint16(m.Position) != uint16(h.Position) || ")),
    _bug("transitions/leader-detached-when-reassigned", "D-13", "forgets which drafters left at a failover",
         Edit("node/verifying.go", "\ts.why = why\n", "\ts.why = why\ns.left = map[*link]bool{}\n")),
    _bug("transitions/leader-pipeline-after-takeover", "Q-36", "does not limit uncommitted blocks after a takeover",
         Edit("node/quorum.go", "return len(q.blocks) >=", "return q.founds() && len(q.blocks) >=")),
    _bug("transitions/leader-credit-when-failing-over", "D-6", "does not check credit while it has no verifier",
         Edit("node/drafters.go", "> draftCredit {", "> draftCredit && s.verifier != nil {")),
    _bug("transitions/verifier-context-after-close", "V-10", "does not count `committed` against its context",
         Edit("node/verifier.go", "prefix, MaxNodes: n.MaxNodes, MaxContext: n.MaxContext",
              "prefix, MaxNodes: n.MaxNodes, MaxContext: n.MaxContext + uint64(len(m.Committed))")),
    _bug("transitions/drafter-heartbeat-when-drafting", "H-3", "never times out a peer that has answered a PING",
         Edit("node/link.go", "case silent >= 4*interval &&", "case l.pings < 2 && silent >= 4*interval &&")),
    _bug("transitions/voter-suspicion-after-refused-enlist", "Q-41", "cancels its takeover when it refuses an ENLIST",
         Edit("node/voter.go", "\tif l == nil {\n\t\treturn own", """\tif l == nil {
             if m, ok := message.(*wire.Enlist); ok && v.Ledgers[string(m.Session)] != nil {
                 v.watch(v.Ledgers[string(m.Session)]).timer.stop()
             }
             return own""")),
])  # fmt: skip
"""Written after the cases, by their author. The suite missed five at first: END's position, the detached drafter, the
pipeline limit, the verifier's context and the refused ENLIST. Their cases were added afterwards."""
