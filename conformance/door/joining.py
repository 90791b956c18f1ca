"""The door of joining: two commands, as the people of a cluster type them. The one makes a token and answers whoever
brings it; the other brings a token and becomes a node.

Neither an authority nor a newcomer has a role or says HELLO, so this door stands beside that of the node, or alone.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import trio

from conformance.case import FLEET_COMMAND, JOIN_COMMAND, TOKEN_COMMAND, Case
from conformance.live._kit.authority import JoinerHarness
from conformance.live._kit.newcomer import AuthorityHarness
from conformance.reach._listen_addresses import reserve_addresses as free_places
from conformance.reach.command import START_SECONDS, TOKEN, filled, running
from conformance.reach.command import RunningCommand as Running
from conformance.reach.pki import Authority
from conformance.testee import About, Door
from conformance.trial import Trial
from conformance.verdict import Conclusion, Skipped, Unsupported
from dsdproto.errors import LocalError
from dsdpsystem._processes import quoted, split

__all__ = ["START_SECONDS", "TOKEN", "JoinDoor", "Running", "filled", "running"]

TOKEN_HOLE, HOME_HOLE = "{token}", "{home}"


class JoinDoor:
    """:param token_command: makes a token, prints it, and serves it until it is used or the command is ended. Several
    of them run at one time.
    :param join_command: with ``{token}`` where the token belongs; exits with 0 if the machine became a node. Where it
    has ``{home}`` too, that is a directory of the case's own; without, one such command runs at a time, always as a
    newcomer to the same cluster.
    :param node: the door of the node itself, to which all other cases go.
    :param fleet_command: prints the token of a fleet of two, and runs its node. ``{home}`` and ``{port}`` are a
    directory and a port of the case's own.

    Raises LocalError for a command that cannot be used.
    """

    def __init__(
        self,
        token_command: str | None,
        join_command: str | None,
        node: Door | None = None,
        fleet_command: str | None = None,
    ) -> None:
        self.commands = {TOKEN_COMMAND: token_command, JOIN_COMMAND: join_command, FLEET_COMMAND: fleet_command}
        self.node = node
        for name, command in self.commands.items():
            if command is None:
                continue
            try:
                words = split(command)
            except ValueError as error:
                raise LocalError(f"--{name} {command!r}: {error}") from error
            if not words:
                raise LocalError(f"--{name} needs a command")
            if name == JOIN_COMMAND and not any(TOKEN_HOLE in word for word in words):
                raise LocalError(f"--{name} {command!r} must contain the placeholder {TOKEN_HOLE}")
        self._one = trio.Lock()

    @cached_property
    def authority(self) -> Authority:
        """Of the cluster to which the suite invites newcomers."""
        return Authority.new()

    def about(self) -> About:
        given = [f"--{name} {quoted(command)}" for name, command in self.commands.items() if command is not None]
        if self.node is None:
            return About("joining", "", " ".join(given))
        about = self.node.about()
        return About(about.name, about.version, " ".join([about.door, *given]), about.roles, about.supports)

    def lacks(self, case: Case) -> Conclusion | None:
        if case.joining:
            return None if self.commands[case.joining] is not None else Unsupported(f"no --{case.joining} was given")
        return self.node.lacks(case) if self.node is not None else Skipped("the case needs --exec or --dial")

    def trial(self, trial: Trial) -> AbstractContextManager[Any]:
        assert self.node is not None
        return self.node.trial(trial)

    def live_trial(self, trial: Trial) -> AbstractAsyncContextManager[Any]:
        if trial.case.joining == TOKEN_COMMAND:
            return self._as_newcomer(trial)
        if trial.case.joining == JOIN_COMMAND:
            return self._as_authority(trial)
        if trial.case.joining == FLEET_COMMAND:
            return self._as_fleet(trial)
        assert self.node is not None
        return self.node.live_trial(trial)

    @asynccontextmanager
    async def _as_newcomer(self, trial: Trial) -> AsyncIterator[Any]:
        command = self.commands[TOKEN_COMMAND]
        assert command is not None
        async with contextlib.AsyncExitStack() as stack:
            yield AuthorityHarness(trial, lambda: running(TOKEN_COMMAND, filled(command), trial), stack)

    @asynccontextmanager
    async def _as_fleet(self, trial: Trial) -> AsyncIterator[Any]:
        command = self.commands[FLEET_COMMAND]
        assert command is not None
        async with contextlib.AsyncExitStack() as stack:
            home = stack.enter_context(tempfile.TemporaryDirectory(prefix="dsdp-fleet-"))
            ((_, port),) = stack.enter_context(free_places(1))
            words = filled(command, home=home, port=str(port))
            yield AuthorityHarness(trial, lambda: running(FLEET_COMMAND, words, trial), stack)

    @asynccontextmanager
    async def _as_authority(self, trial: Trial) -> AsyncIterator[Any]:
        command = self.commands[JOIN_COMMAND]
        assert command is not None
        own_home = HOME_HOLE in command
        async with contextlib.AsyncExitStack() as stack:
            if not own_home:
                await stack.enter_async_context(self._one)
            room = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsdp-join-")))
            home = room / "home"
            home.mkdir(mode=0o700)

            def start(token: str) -> AbstractAsyncContextManager[Running]:
                return running(JOIN_COMMAND, filled(command, token=token, home=str(home)), trial)

            yield JoinerHarness(trial, start, self.authority, room, home if own_home else None)

    def __enter__(self) -> JoinDoor:
        if self.node is not None:
            self.node.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        if self.node is not None:
            self.node.__exit__(*error)
