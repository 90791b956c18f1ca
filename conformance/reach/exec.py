"""The verbs of a testee behind the exec door, asked one at a time (`verbs.schema.json`, IMPLEMENTERS.md)."""

from __future__ import annotations

from typing import Any

from conformance.reach.process import SHOWN_STDERR, START_SECONDS, Answer, DoorBroken, DoorSilent, Process
from conformance.trial import STEP_SECONDS, Trial
from conformance.verdict import DOOR, Failed, Unsupported


class ExecTestee:
    """What a case of rung 1 or 2 is given."""

    def __init__(self, process: Process, trial: Trial, seconds: float = STEP_SECONDS) -> None:
        self.process = process
        self.trial = trial
        self._seconds = seconds

    def ask(self, verb: str, **parameters: Any) -> Answer:
        """One request. The answer has ``ok`` or ``refusal``.

        Raises Failed when the testee ended, kept silent or broke the rules of the door; Unsupported when it says so.
        """
        starts, fresh = self.process.starts, not self.process.running
        try:
            if fresh and self.trial.again:
                # Its silence has ended it. The long wait is for its start, and not for the answer that it owes.
                self.process.ask({"verb": "describe"}, self.seconds(fresh))
                fresh = False
            answer = self.process.ask({"verb": verb, **parameters}, self.seconds(fresh), self.trial.wire)
        except DoorBroken as error:
            for line in list(self.process.stderr)[-SHOWN_STDERR:]:
                self.trial.note(f"stderr: {line}")
            raise Failed(DOOR, str(error), "an answer", "none", timed=isinstance(error, DoorSilent)) from error
        if self.process.starts > starts and starts:
            self.trial.note("the testee was started anew")
        if answer.unsupported is not None:
            raise Unsupported(answer.unsupported or f"{verb}: no reason given")
        if answer.refusal is not None and answer.refusal.layer == "internal":
            for line in list(self.process.stderr)[-SHOWN_STDERR:]:
                self.trial.note(f"stderr: {line}")
            raise Failed(DOOR, f"{verb}: the testee failed: {answer.refusal.text}", "an answer", str(answer.refusal))
        return answer

    def allow(self, seconds: float) -> None:
        """Wait at least this long for each further answer of this case, before patience."""
        self._seconds = max(self._seconds, seconds)

    def seconds(self, fresh: bool = False) -> float:
        """How long an answer may take."""
        return self.trial.seconds(max(self._seconds, START_SECONDS) if fresh else self._seconds)

    def happy_path(self) -> None:
        """Raises Failed unless a PING is still decoded."""
        answer = self.ask("decode", layer="message", bytes="0000030600000000a10107")
        wanted = {"message": {"type": "PING", "channel": 0, "fields": {"sequence": 7}}}
        if answer.ok != wanted:
            raise Failed("E-3", "after a refusal a good message is not decoded any more", wanted, answer)
