"""Mutants (nodes with one injected bug) for the channels, heartbeats and errors of an open connection. An entry lists
name, bug, violated clause, the case that must detect it, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._linking import (
    CHANNELS,
    CONNECTION,
    DIALS,
    LINK,
    also_sends,
    before,
    mutant,
    on_receive,
    on_send,
    refuses,
    unless,
)
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

NODE, ERRORS, CLIENT = "dsdproto.node", "dsdproto.errors", "dsdproto.roles.client"
REPLAYING = "conformance.examples.python.replaying"
# Source expressions for the patches, mostly conditions on a received frame.
CHANNEL = "frame.channel"
OPEN, CLOSED = f"{CHANNEL} in self.channels.open", f"self.channels.is_closed({CHANNEL})"
NEVER_OPENED = f"{CHANNEL} and not {OPEN} and not {CLOSED} and kind not in OPENING"
ANSWERED = f"{OPEN} and self.channels.open[{CHANNEL}].answered"
UNANSWERED = f"{OPEN} and not self.channels.open[{CHANNEL}].answered"
CODE = "decode_message(frame).code"
UNKNOWN_CODE = f"kind is m.Error and {CODE} not in set(ErrorCode)"
SOME_ERROR = "m.Error(code=0x011C, clause='E-7', text='no')"
PING_DUE = "silence >= step"


def _fixed_channel_parity(dialer: bool) -> tuple[Patch, ...]:
    """Always number channels as the dialer does (or the acceptor), regardless of the node's actual side."""
    return Patch(CONNECTION, "dialer=side is Side.DIALER)", f"dialer={dialer})"), Patch(
        NODE, "1 if event.dialer else 2", "1" if dialer else "2"
    )


def _renumbers_channels(number: str) -> tuple[Patch, ...]:
    """Send the leader's channels as ``number`` on the wire, and map received frames back."""
    return (
        before(
            "        frame = encode_frame(", f"if channel and self.channels.is_mine(channel): channel = {number}"
        ),
        on_receive(
            f"{CHANNEL} and self.channels.is_mine({CHANNEL})",
            "frame = frame._replace(channel=self.channels._highest[True])",
        ),
    )


def _hides_link_loss(reason: str) -> Patch:
    """Do not notify the roles of a link that closed for this reason."""
    return before(
        "                if self.up:\n                    self.up = False",
        f"if {reason!r} in event.reason: self.up = False",
        LINK,
    )


def _reports_complete(condition: str) -> Patch:
    """Make the client report a `failed` stream as complete if ``condition`` holds."""
    return before(
        "        return [Deliver(failed)]", f"if {condition}: return [Deliver(Completed(Finish.CLOSED, None))]", CLIENT
    )


def _accepts_invalid_close(kind: str) -> Patch:
    """Close the channel without ERROR when a message of this kind has the unknown even key 64."""
    return on_receive(f"kind is m.{kind} and 64 in payload_item(frame)", f"return self.channels.close({CHANNEL})")


def _stays_open(condition: str) -> Patch:
    """Wait for the peer to close the connection, instead of closing it, if ``condition`` holds."""
    return before("        with trio.move_on_after(FAREWELL):\n", f"if {condition}: await self._hung_up.wait()", LINK)


# `hopeless=True` marks a bug so severe that no case is expected to pass.
MUTANTS: tuple[Mutant, ...] = (
    # ------------------------------------------------------------ numbers of channels
    mutant("acceptor-opens-odd", "opens odd channels also where it was dialed", "CH-1", "client-link/opens-at-leaders", *_fixed_channel_parity(True), hopeless=True),
    mutant("dialer-opens-even", "opens even channels also when dialing", "CH-1", "client-link/dials-and-works", *_fixed_channel_parity(False)),
    mutant("dialer-takes-odd-channels", "lets the acceptor open odd channels", "CH-1", "dials-channel-parity", unless("self.is_mine(number) != sender_is_me", "self.dialer", CHANNELS)),
    mutant("leader-uses-numbers-again", "gives a new channel the number of one that is closed", "CH-2", "leader-link/channels-in-turn", *_renumbers_channels("2")),
    mutant("leader-counts-down", "opens channels with decreasing numbers", "CH-2", "leader-link/channels-in-turn", *_renumbers_channels("1000 - channel")),
    mutant("refuses-gaps", "refuses a gap between channel numbers", "CH-2", "channel-gaps", refuses(f"kind in OPENING and {CHANNEL} > 999 + self.channels._highest[False]", code="CHANNEL_MISUSED")),
    mutant("channel-numbers-with-signs", "treats channel numbers from 2^31 on as lower ones", "CH-2", "channel-gaps", Patch(CHANNELS, "if number <= highest:", "if number <= highest or number >> 31:")),
    mutant("gaps-were-never-opened", "treats a number in a gap as one that was never opened", "CH-2", "channel-closed-ones",
           before("        self._hello_payload = greased", "self._seen = {0}"), on_receive("kind in OPENING", f"self._seen.add({CHANNEL})"), refuses(f"{CHANNEL} not in self._seen")),
    mutant("takes-the-highest-again", "accepts the highest number once more when its channel is closed", "CH-2", "channel-used-up", Patch(CHANNELS, "if number <= highest:", "if number < highest or number in self.open:")),
    mutant("takes-numbers-in-gaps", "does not refuse an opening message in a gap", "CH-2", "channel-lower", Patch(CHANNELS, "if number <= highest:", "if number == highest:")),
    mutant("refused-numbers-are-free", "allows reuse of a channel number after rejecting its opening message for its role", "CH-2", "channel-used-up", before("            self.channels.use_number(channel, sender_is_me=False)", "if error.clause == 'C-9': return")),
    mutant("invalid-numbers-are-free", "allows reuse of a channel number whose opening message was invalid", "CH-2", "channel-used-up", before("            self.channels.use_number(channel, sender_is_me=False)", "if error.code is ErrorCode.MESSAGE_INVALID: return")),
    mutant("takes-a-second-opening", "ignores a second opening message on an open channel", "CH-2", "channel-second-opening", on_receive(f"kind in OPENING and {OPEN}")),
    # ------------------------------------------------------------ planes, and what crosses
    mutant("pongs-on-a-channel", "sends PONG on the channel that was opened last", "CH-3", "channel-closed-ones", Patch(CONNECTION, "self._emit(0, m.Pong(", "self._emit(self.channels._highest[False], m.Pong(")),
    mutant("leader-releases-on-zero", "sends RELEASE on channel 0", "CH-3", "leader-link/channels-in-turn", on_send("kind is m.Release", "self._emit(0, message)"), hopeless=True),
    mutant("ignores-openings-on-zero", "ignores an opening message on channel 0", "CH-3", "channel-zero", on_receive(f"kind in OPENING and not {CHANNEL}")),
    mutant("ignores-sessions-on-zero", "ignores VERIFY on channel 0", "CH-3", "channel-wrong-plane", on_receive(f"kind is m.Verify and not {CHANNEL}")),
    mutant("ping-on-any-channel", "answers PING on a channel that was never opened", "CH-3", "channel-ping", on_receive(f"kind is m.Ping and {NEVER_OPENED}", "frame = frame._replace(channel=0)")),
    mutant("ping-on-open-channels", "answers PING on the channel of a session", "CH-3", "channel-wrong-plane", on_receive(f"kind is m.Ping and {OPEN}", "frame = frame._replace(channel=0)")),
    mutant("goodbye-on-open-channels", "accepts GOODBYE on the channel of a session", "CH-3", "channel-wrong-plane", on_receive(f"kind is m.Goodbye and {OPEN}", "frame = frame._replace(channel=0)")),
    mutant("answers-on-closed-channels", "answers what comes after the peer's closing message with ERROR", "CH-4", "channel-closed-ones", on_receive(f"kind is m.Verify and {CLOSED}", f"self._emit({CHANNEL}, {SOME_ERROR})")),
    mutant("refuses-crossing-errors", "refuses an ERROR that crossed the closing", "CH-4", "channel-closed-ones", refuses(f"kind is m.Error and {CLOSED}")),
    mutant("leader-refuses-late-verdicts", "refuses a VERDICT that crossed its RELEASE", "CH-4", "leader-link/channels-in-turn", refuses(f"kind is m.Verdict and {CLOSED}")),
    mutant("leader-refuses-late-close", "refuses a CLOSE that crossed its END", "CH-4", "leader/close-crosses-end", refuses(f"kind is m.Close and {CLOSED}")),
    mutant("errors-on-any-channel", "ignores ERROR on a channel that was never opened", "CH-4", "channel-next-never-opened", on_receive(f"kind is m.Error and {NEVER_OPENED}")),
    mutant("closings-on-any-channel", "ignores RELEASE on the channel that would be opened next", "CH-4", "channel-next-never-opened", on_receive(f"kind is m.Release and {CHANNEL} == self.channels._highest[False] + 2")),
    mutant("own-numbers-are-closed", "ignores messages on numbers of its own parity that it never opened", "CH-4", "channel-never-opened", on_receive(f"{NEVER_OPENED} and self.channels.is_mine({CHANNEL})")),
    mutant("never-opened-is-a-session", "refuses a message on a channel that was never opened with session scope", "CH-4", "channel-never-opened", refuses(f"kind is m.Verify and {NEVER_OPENED}", CHANNEL)),
    mutant("leader-one-channel-more", "opens one channel more than the peer accepts", "CH-5", "leader/max-channels", Patch(CONNECTION, "opened_by(True) >= self.peer", "opened_by(True) > self.peer")),
    mutant("replay-one-channel-more", "accepts one channel more than it said", "CH-5", "breach/one-channel-too-many", Patch(REPLAYING, "opened_by(False) >= me.", "opened_by(False) > me.")),
    mutant("replay-channels-flood", "refuses one channel too many with FLOODED", "CH-5", "breach/one-channel-too-many", Patch(REPLAYING, 'ErrorCode.OVERLOADED, "CH-5"', 'ErrorCode.FLOODED, "CH-5"')),
    # ------------------------------------------------------------ message direction and order
    mutant("leader-detaches-verifiers", "sends DETACH on a verify channel", "CH-6", "leader-link/channels-in-turn", on_send("kind is m.Release", "self._emit(channel, m.Detach(reason=0))"), hopeless=True),
    mutant("verifier-says-release", "sends RELEASE, which only a leader sends", "CH-6", "channel-other-plane", also_sends("kind is m.Assigned", "m.Release()"), hopeless=True),
    mutant("leader-assigns-twice", "sends ASSIGN twice on a channel", "CH-6", "leader-link/channels-in-turn", also_sends("kind is m.Assign", "message"), hopeless=True),
    mutant("verifier-ignores-its-own-words", "ignores VERDICT from a leader", "CH-6", "channel-other-plane", on_receive("kind is m.Verdict")),
    mutant("drafter-ignores-its-own-words", "ignores PROPOSE from a leader", "CH-6", "drafter-link/channel-other-plane", on_receive("kind is m.Propose")),
    mutant("drafter-takes-release", "treats RELEASE as DETACH", "CH-6", "drafter-link/channel-other-plane", on_receive("kind is m.Release", f"return self.channels.close({CHANNEL})")),
    mutant("leader-ignores-clients-blocks", "ignores BLOCK from a client", "CH-6", "leader/client-says-wrong", on_receive("kind is m.Block")),
    mutant("leader-ignores-drafters-verdicts", "ignores VERDICT on a draft channel", "CH-6", "leader/drafter-says-verdict", on_receive(f"kind is m.Verdict and {OPEN} and self.channels.open[{CHANNEL}].plane.name == 'draft'")),
    mutant("client-ignores-other-planes", "ignores VERDICT on the channel of its session", "CH-6", "client/other-plane", on_receive("kind is m.Verdict")),
    mutant("leader-drops-a-proposing-verifier", "ends the connection for PROPOSE on a verify channel", "CH-6", "leader/verifier-proposes", refuses(f"kind is m.Propose and {OPEN} and self.channels.open[{CHANNEL}].plane.name == 'verify'")),
    mutant("verifier-answers-twice", "sends ASSIGNED twice", "CH-7", "channel-closed-ones", also_sends("kind is m.Assigned", "message"), hopeless=True),
    mutant("drafter-answers-twice", "sends ATTACHED twice", "CH-7", "drafter/attached-first", also_sends("kind is m.Attached", "message"), hopeless=True),
    mutant("leader-answers-twice", "sends OPENED twice", "CH-7", "leader-link/channels-in-turn", also_sends("kind is m.Opened", "message"), hopeless=True),
    mutant("leader-blocks-unopened", "sends BLOCK without OPENED", "CH-7", "leader-link/channels-in-turn", on_send("kind is m.Opened", "return self.channels.note(channel, message) or []"), hopeless=True),
    mutant("leader-ignores-second-assigned", "ignores a second ASSIGNED", "CH-7", "leader/verifier-assigned-twice", on_receive(f"kind is m.Assigned and {ANSWERED}")),
    mutant("leader-ignores-early-proposals", "ignores PROPOSE before ATTACHED", "CH-7", "leader/drafter-before-attached", on_receive(f"kind is m.Propose and {UNANSWERED}")),
    mutant("leader-ignores-early-verdicts", "ignores VERDICT before ASSIGNED", "CH-7", "leader-link/verdict-for-an-answer", on_receive(f"kind is m.Verdict and {UNANSWERED}")),
    mutant("client-ignores-early-blocks", "ignores BLOCK before OPENED", "CH-7", "client/block-before-opened", on_receive(f"kind is m.Block and {UNANSWERED}")),
    mutant("leader-refuses-early-detach", "refuses DETACH in place of ATTACHED", "CH-7", "leader-link/detach-for-an-answer", refuses(f"kind is m.Detach and {UNANSWERED}", CHANNEL)),
    mutant("leader-refuses-early-progress", "refuses PROGRESS before ASSIGNED", "CH-7", "leader-link/news-before-the-answer", refuses(f"kind is m.Progress and {UNANSWERED}", CHANNEL)),
    mutant("client-refuses-early-end", "refuses END in place of OPENED", "CH-7", "client-link/end-for-an-answer", refuses(f"kind is m.End and {UNANSWERED}", CHANNEL)),
    mutant("client-refuses-early-wait", "refuses WAIT before OPENED", "CH-7", "client-link/news-before-the-answer", refuses(f"kind is m.Wait and {UNANSWERED}", CHANNEL)),
    # ------------------------------------------------------------ closing
    mutant("leader-speaks-behind-end", "sends ERROR after its END", "CH-8", "leader-link/channels-in-turn", also_sends("kind is m.End", SOME_ERROR)),
    mutant("leader-releases-twice", "sends RELEASE twice", "CH-8", "leader-link/channels-in-turn", also_sends("kind is m.Release", "message"), hopeless=True),
    mutant("drafter-answers-detach", "answers DETACH with DETACH", "CH-8", "drafter-link/channel-closed-ones", on_receive(f"kind is m.Detach and {OPEN}", f"self._emit({CHANNEL}, m.Detach(reason=0))")),
    mutant("drafter-detaches-behind-errors", "sends DETACH after the leader's ERROR", "CH-8", "drafter-link/channel-closed-ones", on_receive(f"kind is m.Error and {OPEN}", f"self._emit({CHANNEL}, m.Detach(reason=0))")),
    mutant("leader-keeps-lost-clients", "keeps the session of a client whose connection broke", "CH-8", "leader-link/ends-with-its-channels", _hides_link_loss("connection lost")),
    mutant("leader-keeps-failed-clients", "keeps the session of a client that ended the connection with ERROR", "CH-8", "leader-link/ends-with-its-channels", _hides_link_loss("peer reports")),
    mutant("leader-keeps-refused-clients", "keeps the session of a client whose connection it ended with ERROR", "CH-8", "leader-link/ends-with-its-channels", _hides_link_loss("side refused")),
    mutant("verifier-any-release", "closes the channel at a RELEASE with a fault", "CH-8", "channel-faulty-closing", _accepts_invalid_close("Release")),
    mutant("drafter-any-detach", "closes the channel at a DETACH with a fault", "CH-8", "drafter-link/channel-faulty-closing", _accepts_invalid_close("Detach")),
    mutant("leader-any-detach", "closes the channel at a drafter's DETACH with a fault", "CH-8", "leader-link/channel-faulty-closing", _accepts_invalid_close("Detach")),
    mutant("client-closes-at-a-faulty-end", "closes the channel at an END with a fault", "CH-8", "client-link/channel-faulty-closing", _accepts_invalid_close("End")),
    # ------------------------------------------------------------ heartbeats
    mutant("pings-late", "sends PING after three intervals", "H-1", "ping-by-the-lower-interval", Patch(CONNECTION, PING_DUE, "silence >= 3 * step"), Patch(CONNECTION, "self._heard + step if", "self._heard + 3 * step if")),
    mutant("pings-only-once", "sends no PING after the first was answered", "H-1", "ping-after-interval", before("                self._emit(0, m.Ping(", "if self._pings > 1: return events")),
    mutant("dialer-never-pings", "sends no PING when dialing", "H-1", "dials-and-beats", before("                self._emit(0, m.Ping(", f"if {DIALS}: return events")),
    mutant("any-byte-answers-ping", "treats any frame as the answer to its PING, and sends the next", "H-1", "ping-left-open", on_receive("kind is m.Ping", "self._ping = None")),
    mutant("pings-count-by-two", "counts PING up by two", "H-1", "ping-after-interval", Patch(CONNECTION, "self._pings += 1", "self._pings += 2")),
    mutant("pings-count-over-all-links", "counts the PING messages of all connections as one", "H-1", "ping-left-open", Patch(CONNECTION, "self._pings += 1", "self._pings = Connection.pings = getattr(Connection, 'pings', 0) + 1")),
    mutant("pongs-of-31-bits", "loses the highest bit of a PING's sequence", "H-2", "ping-pong", Patch(CONNECTION, "sequence=message.sequence)", "sequence=message.sequence % 2**31)"), hopeless=True),
    mutant("no-pong-while-it-asks", "does not answer PING while its own is open", "H-2", "ping-left-open", on_receive("kind is m.Ping and self._ping is not None")),
    mutant("pongs-unasked-are-fine", "ignores a PONG where it has sent no PING", "H-2", "pong-unasked", on_receive("kind is m.Pong and not self._pings")),
    mutant("pongs-of-any-sequence", "treats a PONG of another sequence as the answer", "H-2", "ping-left-open", unless("message.sequence != self._ping", "self._ping is not None")),
    mutant("pongs-twice-are-fine", "accepts the same PONG twice", "H-2", "ping-left-open", unless("message.sequence != self._ping", "message.sequence == self._pings")),
    mutant("silence-of-three", "times out a peer after three intervals", "H-3", "silence", Patch(CONNECTION, "SILENT_HEARTBEATS = 4", "SILENT_HEARTBEATS = 3")),
    mutant("silence-of-six", "times out a peer after six intervals", "H-3", "silence-no-longer", Patch(CONNECTION, "SILENT_HEARTBEATS = 4", "SILENT_HEARTBEATS = 6")),
    mutant("dialer-bears-silence", "keeps a silent connection that it dialed", "H-3", "dials-and-beats", Patch(CONNECTION, "SILENT_HEARTBEATS * step", f"(4000 if {DIALS} else 4) * step")),
    mutant("silence-ends-without-a-word", "ends a silent connection without ERROR", "H-3", "silence", before('            text = f"nothing received', "return self._down('silent')")),
    mutant("waits-within-a-frame", "keeps a connection that falls silent within a frame", "H-3", "silence-in-a-frame", Patch(CONNECTION, "SILENT_HEARTBEATS * step", "(4000 if self._decoder.buffered else 4) * step")),
    mutant("only-frames-are-life", "times out a peer whose frame comes byte by byte", "H-3", "slow-writer", Patch(CONNECTION, "        if data:\n", "        if len(data) > 1:\n")),
    mutant("only-pong-is-life", "times out a peer that says other things and leaves a PING open", "H-3", "ping-left-open", Patch(CONNECTION, "        if data:\n", "        if data and self._ping is None:\n")),
    mutant("handshake-timer-runs-on", "ends an open connection when the time for its handshake is over", "H-3", "flood-steady", refuses("now >= self._deadline", code="HANDSHAKE_TIMEOUT")),
    mutant("judges-before-it-reads", "times out a peer whose PONG arrived during a local stall", "H-3", "chaos/process-stands-still",
           before("                self._events.extend(self._connection.receive(", "self._events.extend(self._connection.tick(trio.current_time()))", LINK)),
    mutant("judges-before-it-asks", "times out a peer after a local stall without sending PING", "H-3", "chaos/process-stands-still", Patch(CONNECTION, "        if self._ping is None:\n", "        if self._ping is None and silence < 4 * step:\n")),
    mutant("asks-and-does-not-wait", "sends PING after a local stall and times the peer out at once", "H-3", "chaos/process-stands-still", Patch(CONNECTION, "self._pinged + step)", "self._pinged)")),
    # ------------------------------------------------------------ errors
    mutant("sessions-end-without-a-word", "closes a channel that it refuses without ERROR", "E-1", "errors-tell", Patch(CONNECTION, "        self._emit(channel, error.reply)\n        if channel in", "        if channel in")),
    mutant("errors-of-one-clause", "names the same clause whatever was broken", "E-1", "errors-tell", Patch(ERRORS, "clause=self.clause,", "clause='E-1',")),
    mutant("errors-without-text", "sends ERROR without a text", "E-1", "errors-tell", Patch(ERRORS, "text=text,", "text='',")),
    mutant("errors-of-their-own-type", "names the type of ERROR as that of the frame at fault", "E-1", "errors-tell", Patch(ERRORS, "message_type=self.message_type,", "message_type=0x0C,")),
    mutant("offsets-count-the-header", "counts the offset from the beginning of the frame", "E-1", "errors-tell", Patch(ERRORS, "offset=self.offset,", "offset=self.offset and self.offset + 8,")),
    mutant("unknown-types-end-a-session", "sends MESSAGE_UNKNOWN on the channel of the frame", "E-2", "channel-of-an-error", before(f"        if {OPEN}:", "narrowed |= error.code is ErrorCode.MESSAGE_UNKNOWN")),
    mutant("session-codes-on-zero", "sends PREFIX_UNKNOWN and its like on channel 0", "E-2", "channel-of-an-error", Patch(CONNECTION, "if error.scope is Scope.SESSION and channel != 0:", "if error.code < 0x100 and error.scope is Scope.SESSION and channel != 0:")),
    mutant("unexpected-ends-the-link", "ends the connection for MESSAGE_UNEXPECTED on a session's channel", "E-2", "channel-other-plane", Patch(CHANNELS, "scope=Scope.SESSION, ", "")),
    mutant("invalid-verify-ends-the-link", "ends the connection for MESSAGE_INVALID on a channel that is open", "E-2", "verifier/verify-parent-wild", Patch(CONNECTION, "            return narrowed\n", "            return error.scope is Scope.SESSION\n")),
    mutant("invalid-opening-ends-the-link", "ends the connection for MESSAGE_INVALID in an opening message", "E-2", "verifier/assign-prompt-empty", Patch(CONNECTION, "or not narrowed:", "or error.scope is not Scope.SESSION:")),
    mutant("unexpected-is-always-narrow", "sends MESSAGE_UNEXPECTED on the frame's channel where a clause says connection scope", "E-2", "channel-next-never-opened", on_receive(f"kind is m.Verify and {NEVER_OPENED}", f"return self._emit({CHANNEL}, m.Error(code=0x0E, clause='CH-4', text='never opened'))")),
    mutant("any-error-ends-the-link", "closes the connection at an ERROR on a session's channel", "E-3", "client/error-of-leader", on_receive("kind is m.Error", "frame = frame._replace(channel=0)")),
    mutant("one-flood-ends-all-links", "ends all its connections when one floods it", "E-3", "flood-leaves-others", before("                await owner.went_down(self)", "if 'FLOODED' in event.reason: owner.drop_all('flooded')", LINK)),
    mutant("leader-one-fate-of-a-client", "fails all sessions of a client when it refuses one", "E-3", "leader/client-says-wrong",
           before("            events.append(Received(self.link, channel, error.reply))", "for other in list(self.channels.open): self._emit(other, error.reply); self.channels.close(other)")),
    mutant("client-error-is-an-end", "reports a stream as complete that ended with ERROR", "E-4", "chaos/client-is-cut-short", _reports_complete("failed.code == 0x7FFE")),
    mutant("client-goodbye-is-an-end", "reports a stream as complete whose leader sent GOODBYE", "E-4", "chaos/client-is-cut-short", _reports_complete("'peer left' in failed.text")),
    mutant("client-loss-is-an-end", "reports a stream as complete whose connection was closed", "E-4", "chaos/client-is-cut-short", _reports_complete("'connection lost' in failed.text")),
    mutant("client-timeout-is-an-end", "reports a stream as complete whose leader fell silent", "E-4", "chaos/client-is-cut-short", _reports_complete("'HEARTBEAT_TIMEOUT' in failed.text")),
    mutant("unknown-codes-end-no-link", "ignores ERROR with an unknown code on channel 0", "E-5", "error-not-answered", on_receive(f"{UNKNOWN_CODE} and not {CHANNEL}")),
    mutant("unknown-codes-end-no-session", "ignores ERROR with an unknown code on a session's channel", "E-5", "leader/client-gives-up", on_receive(f"{UNKNOWN_CODE} and {CHANNEL}")),
    mutant("scope-by-the-code", "ends the connection for an unknown low code on a session's channel", "E-5", "channel-closed-ones", on_receive(f"{UNKNOWN_CODE} and {CODE} < 0x100", "frame = frame._replace(channel=0)")),
    mutant("refuses-even-codes-on-zero", "refuses an unknown even code on channel 0", "E-5", "error-not-answered", refuses(f"{UNKNOWN_CODE} and {CODE} % 2 == 0 and not {CHANNEL}", code="MESSAGE_INVALID")),
    mutant("refuses-even-codes", "refuses an unknown even code on a session's channel", "E-5", "verifier/error-from-leader", refuses(f"{UNKNOWN_CODE} and {CODE} % 2 == 0 and {CHANNEL}", CHANNEL, "MESSAGE_INVALID")),
    mutant("refuses-odd-codes", "refuses an unknown odd code", "E-5", "client/error-of-leader", refuses(f"{UNKNOWN_CODE} and {CODE} % 2 and {CHANNEL}", CHANNEL, "MESSAGE_INVALID")),
    mutant("session-error-answered", "answers ERROR on a session's channel with ERROR", "E-6", "verifier/error-from-leader", on_receive(f"kind is m.Error and {OPEN}", f"self._emit({CHANNEL}, {SOME_ERROR})")),
    mutant("acceptor-refuses-early-errors", "answers a dialer's ERROR in place of READY with ERROR", "E-6", "is-refused", refuses(f"kind is m.Error and not self.open and not {DIALS}")),
    mutant("dialer-refuses-early-errors", "answers an acceptor's ERROR in place of READY with ERROR", "E-6", "dials-and-is-refused", refuses(f"kind is m.Error and not self.open and {DIALS}")),
    mutant("stays-behind-its-error", "sends ERROR on channel 0 and leaves it to the peer to close", "E-6", "last-words", _stays_open("self._connection.sent.messages[0x0C]")),
    mutant("stays-after-an-error", "leaves it to the sender of an ERROR on channel 0 to close", "E-6", "error-not-answered", _stays_open("'peer reports' in self.reason")),
    mutant("stays-after-an-early-error", "keeps waiting for READY after ERROR", "E-6", "is-refused", on_receive("kind is m.Error and not self.open")),
)  # fmt: skip
