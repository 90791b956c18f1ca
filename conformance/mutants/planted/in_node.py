"""Session and connection lifecycle bugs to inject into the Node.js example, to see whether the suite finds them. An
entry lists name, bug, violated clause, role, and edits: file, old text, new text."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.planted.errors import Edit, Planted

IN_NODE = (
    Planted("node-keeps-verifier-after-close", "keeps the verifier of a session that its client closed", "S-15", "leader",
            (Edit("leading.mjs", "    if (!this.over) this.end(FINISH.CLOSED);\n", "    if (this.over) return;\n    this.verifier = null;\n    this.end(FINISH.CLOSED);\n"),)),
    # The draft timeout has no effect, so generation stalls.
    Planted("node-waits-for-silent-drafters", "lets an answer stand still when its drafter falls silent in the middle of it", "L-6", "leader",
            (Edit("leading.mjs", "        this.waited = true;\n", ""),)),
    # Reuses drafter ids within a session.
    Planted("node-gives-numbers-again", "gives the number of a drafter that left to the next one", "S-18", "leader",
            (Edit("seat.mjs", "    this.gone = true;\n", "    this.gone = true;\n    this.session.numbers.delete(this.source);\n"),)),
    Planted("node-late-drafters-begin-at-the-prompt", "tells a drafter that comes in the middle of a stream nothing of what is verified", "D-18", "leader",
            (Edit("seat.mjs", "  committed: session.committed,\n", "  committed: [],\n"),)),
    Planted("node-late-drafters-uncounted", "attaches more drafters than the client allows once the stream has begun", "ROLE-1", "leader",
            (Edit("leading.mjs", "    const limit = Math.min(this.open.max_drafters, MAX_SEATS);\n", "    const limit = this.rounds ? MAX_SEATS : Math.min(this.open.max_drafters, MAX_SEATS);\n"),)),
    # Leaks session slots.
    Planted("node-verifier-keeps-places", "keeps the place of each session that it was released from, until it is full", "V-12", "verifier",
            (Edit("verifier.mjs", "    this.sessions.delete(session);\n", ""),)),
    # Keeps the drafts that follow a rejected token.
    Planted("node-drafts-from-old-ground", "goes on drafting behind what turned out to be wrong", "D-10", "drafter",
            (Edit("drafter.mjs", "    this.ahead = stays ? this.ahead.slice(path.length) : [];\n", "    this.ahead = this.ahead.slice(path.length);\n"),
             Edit("drafter.mjs", "    const stays = path.every((token, i) => this.ahead[i] === token);\n", ""))),
    Planted("node-voter-sends-long-blocks", "sends a client that is more than 256 tokens behind a block that it has to refuse", "Q-50", "voter",
            (Edit("reader.mjs", "const BLOCK_TOKENS = 256;", "const BLOCK_TOKENS = 1 << 20;"),)),
    Planted("node-keeps-voters", "never dismisses the voters that voted for the end of a stream", "Q-37", "leader",
            (Edit("quorum_leading.mjs", "      seat.send('DISMISS', { reason: voted ? DISMISS.SESSION_ENDED : DISMISS.RESIGNED });\n",
                  "      if (!voted || number === this.own) seat.send('DISMISS', { reason: voted ? DISMISS.SESSION_ENDED : DISMISS.RESIGNED });\n"),)),
    # Resets the block sequence number after a leader failover.
    Planted("node-heights-begin-anew", "begins again with height 1 after a takeover", "Q-32", "leader",
            (Edit("quorum_leading.mjs", "this.chain = { prefix: chain.prefix, height: chain.height, finish: chain.finish };",
                  "this.chain = { prefix: chain.prefix, height: chain.again ? 1 : chain.height, finish: chain.finish };"),)),
    Planted("node-serves-what-is-not-committed", "sends a client that resumed what was never committed", "Q-51", "voter",
            (Edit("reader.mjs", "    while (this.prefix.position < ledger.committed) {\n", "    while (this.prefix.position < ledger.log.position) {\n"),
             Edit("reader.mjs", "Math.min(ledger.committed, position + BLOCK_TOKENS)", "Math.min(ledger.log.position, position + BLOCK_TOKENS)"))),
    # A stale leader does not step down.
    Planted("node-leads-on", "leads on when a voter says that a higher view was promised", "Q-43", "leader",
            (Edit("quorum_leading.mjs", "    if (refusal?.code === 'VIEW_STALE') return this.resign('VIEW_STALE');\n", ""),)),
    # Ignores the instance id, so a restarted peer's connection looks like a duplicate of its old one.
    Planted("node-takes-the-living-for-the-dead", "gives up the link to a node that was started again, as the second one to the node that died", "C-14", "leader",
            (Edit("node.mjs", "      if (!same || !other.connection.hello.in.fields.instance.equals(instance)) continue;\n", "      if (!same) continue;\n"),)),
    Planted("node-client-says-complete", "reports a stream that broke off as complete", "E-4", "client",
            (Edit("client.mjs", "    if (!this.group || asked) return this.#over(why);\n",
                  "    if (!this.group && this.tokens.length) this.finish = 2;\n    if (!this.group || asked) return this.#over(this.finish === undefined ? why : undefined);\n"),)),
    # Leader failure detection keeps running after the stream has ended.
    Planted("node-suspects-for-ever", "takes finished streams over, again and again", "Q-40", "voter",
            (Edit("voter.mjs", "if (!ledger || !leader || ledger.channel !== null || ledger.ended || this.stopped) return;", "if (!ledger || !leader || ledger.channel !== null || this.stopped) return;"),
             Edit("voter.mjs", "if (ledger.channel !== null || ledger.ended || !this.voter.ledgers.has(session)) return;", "if (ledger.channel !== null || !this.voter.ledgers.has(session)) return;"))),
    # After a failover, announces the old verifier's numeric profile (weights, dtype, kernels) to the voters.
    Planted("node-enlists-for-the-old-profile", "names the profile of the view before when it takes over with a verifier of another one", "Q-45", "leader",
            (Edit("quorum_leading.mjs", "      this.model = { name, profile: profile ?? zero, profile_text: text ?? '', claimed: Boolean(profile) };\n",
                  "      if (this.client) this.model = { name, profile: profile ?? zero, profile_text: text ?? '', claimed: Boolean(profile) };\n"),)),
    Planted("node-client-opens-anew", "opens the session anew, under its old id, where it should resume it", "Q-53", "client",
            (Edit("client.mjs", "      if (link.openChannel('RESUME', fields, this.channel)) return this.#listen(this.channel);\n",
                  "      const anew = { session: this.session, contract: this.contract, max_drafters: 0, origins: 0 };\n      if (link.openChannel('OPEN', anew, this.channel)) return this.#listen(this.channel);\n"),)),
)  # fmt: skip
