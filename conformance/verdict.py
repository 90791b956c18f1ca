"""What a case can conclude, and the exceptions with which it says so.

A check raises :class:`Failed`, :class:`Unsupported`, :class:`Inconclusive`, :class:`Skipped` or :class:`Info`; a case
that returns has passed. Whatever else comes out of a case is ERROR: a defect of the suite, never charged to the testee.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum

from conformance._formatting import shown
from dsdproto.registry import DismissReason, ErrorCode
from dsdproto.wire.messages import Dismiss, Error


class Verdict(StrEnum):
    """The verdict on one case. The order is that of reports."""

    PASS = "PASS"
    FAIL = "FAIL"
    """A check of a MUST case failed."""
    WARN = "WARN"
    """A check of a SHOULD or MAY case failed."""
    INFO = "INFO"
    """Nothing to judge: the case found something out."""
    UNSUPPORTED = "UNSUPPORTED"
    """The testee said that it does not offer this, as the protocol or the door lets it."""
    SKIP = "SKIP"
    """Not run, for a reason that is not the testee's."""
    XFAIL = "XFAIL"
    """Went wrong as the expectations file says that it would."""
    XPASS = "XPASS"
    """Passed although the expectations file says that it would not: the file is out of date."""
    INCONCLUSIVE = "INCONCLUSIVE"
    """A bound of time was missed; on a slow machine that proves nothing."""
    ERROR = "ERROR"
    """The suite went wrong."""

    @property
    def ran(self) -> bool:
        """Whether the testee was judged at all."""
        return self not in (Verdict.UNSUPPORTED, Verdict.SKIP, Verdict.ERROR)


DOOR = "door"
"""In place of a clause id: the testee broke the rules of the door (:mod:`conformance.door`), not those of DSDP."""
FAILS_THE_RUN = frozenset({Verdict.FAIL, Verdict.XPASS, Verdict.INCONCLUSIVE, Verdict.ERROR})
"""With one of these a run does not exit with 0."""

TIMEOUT_CODES = (
    ErrorCode.HANDSHAKE_TIMEOUT,
    ErrorCode.HEARTBEAT_TIMEOUT,
    ErrorCode.VERIFIER_LOST,
    ErrorCode.QUORUM_LOST,
    ErrorCode.QUORUM_UNAVAILABLE,
    ErrorCode.COMPUTE_FAILED,
    ErrorCode.OVERLOADED,
)
"""What a node sends when it has waited long enough for a peer, or has not noticed yet that sessions have ended."""


class Description(str):
    """The text for a message or for the end of a connection, which remembers whether a timer of the node caused it."""

    is_timeout: bool

    def __new__(cls, text: str, is_timeout: bool = False) -> Description:
        made = super().__new__(cls, text)
        made.is_timeout = is_timeout
        return made


def is_timeout(got: object) -> bool:
    """Return whether this is a node's report of an expired timer: a message, its description, or a list of them."""
    match got:
        case Description():
            return got.is_timeout
        case Error(code=code) | (ErrorCode() as code):
            return code in TIMEOUT_CODES
        case Dismiss(reason=reason):
            return reason == DismissReason.RESIGNED
        case [_, *_]:
            return all(map(is_timeout, got))
    return False


class Conclusion(Exception):
    """Base of what a check raises to end its case."""

    verdict: Verdict


class Failed(Conclusion):
    """The testee broke ``clause``.

    :param clause: id of the clause, for example ``"V-7"``; :data:`DOOR` where it is the rules of the door.
    :param said: one sentence: what the testee was faced with, and what was wrong.
    :param wanted: what conforms. Any value that prints well; bytes are shown in hexadecimal.
    :param got: what the testee did instead. If that is a timeout (:func:`is_timeout`), a busy machine may explain it.
    :param fields: if ``wanted`` or ``got`` is a tuple of several values, their names, separated by spaces.
    :param timed: something came too early, too late or not in time. Such a case is asked once more before it fails.
    """

    verdict = Verdict.FAIL

    def __init__(
        self, clause: str, said: str, wanted: object = "", got: object = "", *, timed: bool = False, fields: str = ""
    ) -> None:
        super().__init__(f"{clause}: {said}")
        self.finding = Finding(clause, said, shown(wanted, fields), shown(got, fields), timed)
        self.got_timeout = is_timeout(got) and not isinstance(self, Wrong)

    def restated(self, clause: str, context: str) -> Failed:
        """Return this failure as a violation of another clause. It is retried only if this one would be."""
        found = self.finding
        got = Description(found.got, self.got_timeout)
        return Failed(clause, f"{context}: {found.said}", found.wanted, got, timed=found.timed)


class Wrong(Failed):
    """What the testee said is wrong however long it was kept waiting: its bytes, or what it computed."""


class Silence(Failed):
    """Nothing came in time. Whether that breaks a rule is for the case to say."""

    def __init__(self, clause: str, said: str, wanted: object = "", got: object = "") -> None:
        super().__init__(clause, said, wanted, got, timed=True)


class Gone(Failed):
    """The testee, which was there when the run began, cannot be reached any more. The run stops behind it: what would
    come is not the testee's answer to it."""

    def __init__(self, text: str, *, timed: bool = False) -> None:
        super().__init__(DOOR, text, "a reachable implementation", "none", timed=timed)

    def __str__(self) -> str:
        return self.finding.said


class Unsupported(Conclusion):
    """The testee declared that it does not offer what the case needs."""

    verdict = Verdict.UNSUPPORTED


class Inconclusive(Conclusion):
    """Something came too late, or too early, to judge."""

    verdict = Verdict.INCONCLUSIVE


class Skipped(Conclusion):
    """The case cannot be run here (a missing tool, a door without the ability)."""

    verdict = Verdict.SKIP


class Info(Conclusion):
    """The case has no judgement to give, only news."""

    verdict = Verdict.INFO


@dataclass(frozen=True)
class Finding:
    """One broken clause."""

    clause: str
    said: str
    wanted: str = ""
    got: str = ""
    timed: bool = False
    """It rests on a bound of time, which patience stretches or a busy machine may miss."""

    @property
    def rule(self) -> str:
        """The clause id for display, or `adapter` for the rules of the `--exec` interface."""
        return "adapter" if self.clause == DOOR else self.clause


@dataclass
class Outcome:
    """The verdict on one case with its grounds."""

    verdict: Verdict
    reason: str = ""
    """One line: why not PASS."""
    findings: list[Finding] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    trace: str = ""
    """Of ERROR: where the suite went wrong."""
    last_messages: list[str] = field(default_factory=list)
    """For a live case that failed: the suite's last messages, and the node's responses."""
    suite_violations: list[str] = field(default_factory=list)
    """Rules that the suite's own messages broke unintentionally."""


def leaves(error: BaseException) -> Iterator[BaseException]:
    """The exceptions within nested groups; a nursery wraps what its tasks raise."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves(inner)
    else:
        yield error
