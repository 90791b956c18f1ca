"""Sends requests, one at a time, to an implementation run with `--exec` (`verbs.schema.json`, IMPLEMENTERS.md)."""

from __future__ import annotations

from typing import Any

from conformance.reach.process import SHOWN_STDERR, START_SECONDS, Answer, DoorBroken, DoorSilent, Process
from conformance.trial import STEP_SECONDS, Trial
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Failed, Unsupported


class ExecClient:
    """The handle through which a case without a live node (level 1 or 2) calls the implementation under test."""

    def __init__(self, process: Process, trial: Trial, seconds: float = STEP_SECONDS) -> None:
        self.process = process
        self.trial = trial
        self._seconds = seconds

    def ask(self, verb: str, **parameters: Any) -> Answer:
        """Send one request and return the response, which has ``ok`` or ``refusal``.

        Raises Failed if the program exits, times out or violates the interface, and Unsupported if it responds so.
        """
        starts, fresh = self.process.starts, not self.process.running
        try:
            if fresh and self.trial.again:  # The case is being retried.
                # A timeout killed the process. Allow the long timeout for its restart only, not for the request.
                self.process.ask({"verb": "describe"}, self.seconds(fresh))
                fresh = False
            answer = self.process.ask({"verb": verb, **parameters}, self.seconds(fresh), self.trial.wire)
        except DoorBroken as error:
            for line in list(self.process.stderr)[-SHOWN_STDERR:]:
                self.trial.note(f"stderr: {line}")
            raise Failed(
                ADAPTER_VIOLATION, str(error), "an answer", "none", timed=isinstance(error, DoorSilent)
            ) from error
        if self.process.starts > starts and starts:
            self.trial.note("the implementation was restarted")
        if answer.unsupported is not None:
            raise Unsupported(answer.unsupported or f"{verb}: no reason given")
        if answer.refusal is not None and answer.refusal.layer == "internal":
            for line in list(self.process.stderr)[-SHOWN_STDERR:]:
                self.trial.note(f"stderr: {line}")
            raise Failed(
                ADAPTER_VIOLATION, f"{verb}: internal error: {answer.refusal.text}", "an answer", str(answer.refusal)
            )
        return answer

    def allow(self, seconds: float) -> None:
        """Raise the response timeout for the rest of this case to at least ``seconds``, before it is scaled."""
        self._seconds = max(self._seconds, seconds)

    def seconds(self, fresh: bool = False) -> float:
        """Return the response timeout in seconds. It is longer for a ``fresh`` process that has yet to start."""
        return self.trial.seconds(max(self._seconds, START_SECONDS) if fresh else self._seconds)

    def happy_path(self) -> None:
        """Raise Failed unless the implementation still decodes a valid PING."""
        answer = self.ask("decode", layer="message", bytes="0000030600000000a10107")
        wanted = {"message": {"type": "PING", "channel": 0, "fields": {"sequence": 7}}}
        if answer.ok != wanted:
            raise Failed("E-3", "a valid message is no longer decoded after a refusal", wanted, answer)
