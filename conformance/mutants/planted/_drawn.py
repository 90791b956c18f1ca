"""Thirty injected bugs, one for each of thirty randomly sampled requirements.

The ids of all requirements were sorted and shuffled by ``random.Random(46)``, and the first 31 taken. Q-62.1 was
skipped: it binds the operator, and the examples have no code for it. The bugs were written before the cases for their
requirements, and were not shown to the authors of those cases.
"""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.planted.errors import Edit, Planted


def _bug(name: str, description: str, requirement: str, role: str, file: str, old: str, new: str) -> tuple[str, Planted]:
    """Return (requirement id, bug) for a bug that replaces ``old`` by ``new`` in the Go or Node.js example."""
    return requirement, Planted(name, description, requirement.partition(".")[0], role, (Edit(file, old, new),))


DRAWN = dict((
    _bug("go-prepares-from-the-committed", "begins each further PREPARE at what is committed", "Q-33.5", "leader",
           "node/quorum.go", "base, first := m.prepared, ", "base, first := q.known, "),
    _bug("node-stays-after-error", "leaves the connection open when it is sent ERROR on channel 0", "E-6.3", "verifier",
           "link.mjs", "if (this.connection.closed) return this.end();", "if (this.connection.closed) return name === 'ERROR' ? undefined : this.end();"),
    _bug("go-refuses-the-last-position", "refuses a tree that reaches exactly to its context's end", "V-5.2", "verifier",
           "protocol/verify.go", "m.Position+depth > r.MaxContext", "m.Position+depth >= r.MaxContext"),
    _bug("node-names-no-model", "names only the contract's model in ASSIGN, also after OPENED", "S-5.3", "leader",
           "leading.mjs", "committed: this.committed, model: model.name }", "committed: this.committed, model: this.contract.model || undefined }"),
    _bug("go-ranks-minus-infinity", "lets tokens with minus infinity take part in the choice", "S-SAMP-2.2", "verifier",
           "sampling/choice.go", "if !math.IsInf(float64(logit.Value), -1) {", "if !math.IsNaN(float64(logit.Value)) {"),
    _bug("node-ids-of-16-bits", "writes the ids of TM-1's vocabulary modulo 65536", "S-11.3", "verifier",
           "tm1.mjs", "Buffer.from(String(id))", "Buffer.from(String(id % 65536))"),
    _bug("go-numbers-no-stale-nodes", "gives no number to a drafted node that is stale or wrong", "D-4.2", "leader",
           "protocol/drafts.go", "\t\td.nodes = append(d.nodes, node)\n\t\tif node != nil {\n", "\t\tif node != nil {\n\t\t\td.nodes = append(d.nodes, node)\n"),
    _bug("go-dials-its-twin-again", "dials an address again while the node there has a link to it", "C-14.4", "verifier",
           "node/dial.go", "if bytes.Equal(l.Peer, id) {", "if l.Dialer && bytes.Equal(l.Peer, id) {"),
    _bug("go-stays-after-its-error", "leaves the connection open behind its own ERROR on channel 0", "E-6.2", "verifier",
           "node/link.go", "\tl.send(0, last)\n\tl.out.finish()\n", "\tl.send(0, last)\n\tif _, fault := last.(*wire.Error); !fault {\n\t\tl.out.finish()\n\t}\n"),
    _bug("node-profile-only-with-model", "compares the contract's profile only where it names a model too", "S-6.1", "verifier",
           "verifier.mjs", "if (contract.profile && !contract.profile", "if (contract.model && contract.profile && !contract.profile"),
    _bug("go-serves-its-whole-log", "sends a reader what it has accepted, committed or not", "Q-51.2", "voter",
           "node/resume.go", "\tfor r.position < l.Committed {\n\t\ttokens := l.Log.From(r.position)[:l.Committed-r.position]\n", "\tfor r.position < l.Log.Position() {\n\t\ttokens := l.Log.From(r.position)\n"),
    _bug("node-origins-of-any-length", "takes `origins` that are not one for each token", "R-8.1", "client",
           "messages.mjs", "['parents', 'scores', 'origins']", "['parents', 'scores']"),
    _bug("go-ends-long-streams", "fails a session whose stream no ASSIGN could hold any more", "L-11.3", "leader",
           "node/verifying.go", "\ts.move()\n", "\tif s.verified.Position() > uint64(len(s.contract.Prompt))+262144 {\n\t\ts.fail(wire.Refuse(wire.ContextTooLong, \"L-11\", \"too long\"))\n\t}\n\ts.move()\n"),
    _bug("node-version-of-the-dialer", "takes the dialer's highest version for the connection's", "C-7.2", "verifier",
           "negotiate.mjs", "Math.min(a.version_max, d.version_max)", "d.version_max"),
    _bug("go-resumes-in-view-0", "says view 0 to a client that resumes, whichever it has promised", "Q-50.2", "voter",
           "node/resume.go", "View: &l.Promised}", "View: new(uint64)}"),
    _bug("node-complete-without-end", "calls a stream complete that has all its tokens when the link is lost", "S-10.3", "client",
           "client.mjs", "    this.stream.broken(this, 'CONNECTION_LOST');\n", "    if (this.stream.tokens.length >= this.stream.contract.max_tokens) this.stream.finished(this, 2);\n    this.stream.broken(this, 'CONNECTION_LOST');\n"),
    _bug("go-takes-verdicts-after-close", "still takes the verdict that was in flight at CLOSE", "Q-38.1", "leader",
           "node/quorum.go", "\t\tif q.verifier != nil {\n\t\t\tq.verifier.send(&wire.Release{})\n\t\t\tq.verifier, q.assigned = nil, nil\n\t\t}\n", ""),
    _bug("node-believes-late-reports", "takes a late report that claims more than its chain holds", "Q-31.4", "leader",
           "quorum_leading.mjs", " || (this.chain && !this.#holds(report))", ""),
    _bug("go-pings-on-any-channel", "takes messages of the connection on other channels than 0", "CH-3.2", "verifier",
           "protocol/connection.go", "(info.Plane == \"connection\") != (f.Channel == 0)", "info.Plane != \"connection\" && f.Channel == 0"),
    _bug("node-own-voter-too-late", "asks its own voter only when the others are a majority without it", "Q-30.2", "leader",
           "quorum_leading.mjs", "answered.length >= this.majority - 1", "answered.length >= this.majority"),
    _bug("go-votes-in-any-group", "takes an ENLIST whose group it is no member of", "Q-11.1", "voter",
           "protocol/ledger.go", "if MemberNumber(m.Group, own) < 0 {", "if MemberNumber(m.Group, from) < 0 {"),
    _bug("node-dialer-believes-hello", "compares HELLO with the certificate only as the acceptor", "T-6.1", "verifier",
           "connection.mjs", "if (!fields.node_id.equals(this.peer))", "if (this.side === 'acceptor' && !fields.node_id.equals(this.peer))"),
    _bug("go-hands-on-no-domain", "hands on a domain of zeros like any other", "V-20.6", "leader",
           "node/verifying.go", "if s.domain != nil && !bytes.Equal(s.domain, make([]byte, 32)) {", "if s.domain != nil {"),
    _bug("go-drops-early-advance", "drops what comes in the millisecond behind ATTACH, while it begins to draft", "D-1.2", "drafter",
           "node/drafter.go", "\tp.send(&wire.Attached{Model: n.draft.Name()})\n\td.draft()\n",
           "\ttake := p.take\n\tp.take = func(wire.Message) *wire.Refusal { return nil }\n\tn.after(1e6, func() {\n\t\tp.take = take\n\t\tp.send(&wire.Attached{Model: n.draft.Name()})\n\t\td.draft()\n\t})\n"),
    _bug("node-closes-on-faulty-closing", "lets a closing message with a fault close the channel, without ERROR", "CH-8.3", "verifier",
           "link.mjs", "      this.refuse(refusal, refusal.channel);\n",
           "      const closing = this.connection.channels.get(refusal.channel)?.kind.closing;\n      if (TYPES[closing]?.type === next.type) this.connection.sent('ERROR', refusal.channel, {});\n      else this.refuse(refusal, refusal.channel);\n"),
    _bug("go-last-commit-to-who-voted", "sends the last COMMIT only to those who voted for it", "Q-37.2", "leader",
           "node/quorum.go", "m.report != nil && len(m.sent) > 0 {", "m.report != nil && len(m.sent) > 0 && (last.finish == nil || m.vote >= height) {"),
    _bug("node-ended-for-all", "tells voters that did not vote for the end that the session has ended", "Q-37.3", "leader",
           "quorum_leading.mjs", "voted ? DISMISS.SESSION_ENDED : DISMISS.RESIGNED", "DISMISS.SESSION_ENDED"),
    _bug("go-goodbye-behind-error", "says GOODBYE behind its ERROR on channel 0", "C-1.2", "verifier",
           "node/link.go", "\tl.end(errorOf(refusal))\n", "\tl.send(0, errorOf(refusal))\n\tl.leave()\n"),
    _bug("node-extends-short-digests", "checks a verdict's digest from the short form of its base", "S-PFX-4.2", "leader",
           "prefix.mjs", "tokens.reduce(extend, digest)", "tokens.reduce(extend, Buffer.concat([short(digest)], 32))"),
    _bug("go-null-is-zero", "takes null for the number 0", "B-2.1", "verifier",
           "wire/cbor.go", "\tif major == majorNegative ||", "\tif p.data[start] == 0xf6 {\n\t\treturn majorUint, 0, nil\n\t}\n\tif major == majorNegative ||"),
))
"""The bugs, keyed by the requirement that each one violates."""
