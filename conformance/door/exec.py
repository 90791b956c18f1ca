"""The exec door: a testee that is a subprocess and answers verbs (`verbs.schema.json`, IMPLEMENTERS.md)."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any

import trio

from conformance.case import FIRST_STAGE, POOL, WELCOME, Case, Rung
from conformance.chaos.pool import Pool, Stock
from conformance.chaos.town import chaos_trial
from conformance.live._kit.harness import HELLO_SECONDS, Site, ask, live_trial, shut_out
from conformance.live._kit.pool import POOL_MODEL
from conformance.reach._listen_addresses import reserve_addresses as free_places
from conformance.reach._responses import parse_start_response as started
from conformance.reach.dial import Dial, Refused, Unreachable
from conformance.reach.exec import ExecClient as ExecTestee
from conformance.reach.pki import Authority, key_pem, pem
from conformance.reach.process import SHOWN_STDERR, START_SECONDS, Answer, DoorBroken, DoorSilent, Process, Refusal
from conformance.testee import About
from conformance.trial import STEP_SECONDS, Trial
from conformance.verdict import DOOR, Conclusion, Failed, Unsupported
from dsdproto.errors import LocalError
from dsdproto.registry import Feature, Role
from dsdpsystem._processes import quoted, split

DOOR_VERSION = 1
TARGET = "tm-1:v=4096,s=7"
DRAFT = f"{TARGET},a=52429,d=1"
POOL_CONFIG = {"target": POOL_MODEL.name, "max_context": 1 << 17}
PEERS = "peers"
"""What a case needs in which the testee dials: `start` tells it where the suite may listen."""
PLACES = 4
TOGETHER = {Role.LEADER: (Role.LEADER, Role.VOTER), Role.VOTER: (Role.LEADER, Role.VOTER)}
"""Roles that are started together, as far as the testee has them: a leader of `quorum` needs a voter (clause Q-3)."""
WITH_GUESTS = (Role.LEADER, Role.VERIFIER, Role.VOTER)
"""Likewise for the cases of guests, which have a node of their own: it has a model and a load to keep from them."""

__all__ = ["Answer", "ExecDoor", "ExecTestee", "Refusal"]


class ExecDoor:
    """A testee for the length of a run. ``with ExecDoor("node testee.js") as door``.

    :param command: what to run, as a shell would split it, or its parts.
    :param seconds: how long one answer may take, before patience.
    :param patience: factor on the time for the start of the testee and of its nodes, which is never made shorter.
    """

    def __init__(
        self, command: str | list[str], seconds: float = STEP_SECONDS, cwd: str | None = None, patience: float = 1.0
    ) -> None:
        try:
            self.command = split(command) if isinstance(command, str) else list(command)
        except ValueError as error:
            raise LocalError(f"--exec {command!r}: {error}") from error
        if not self.command:
            raise LocalError("--exec needs a command, for example --exec 'python adapter.py'")
        self.process = Process(self.command, cwd)
        self.seconds = seconds
        self.patience = max(1.0, patience)
        self._about: About | None = None
        self._authority: Authority | None = None
        self._starting = trio.Lock()
        self._processes: Pool | None = None
        """of rung 4"""
        self._places = contextlib.ExitStack()
        self._sites: dict[tuple[Role, str], tuple[int, Site | Failed | None]] = {}
        """nodes that run: how often the testee had been started then, and where they are, or why they are of no use"""

    def about(self) -> About:
        """Asks the testee to describe itself, once. Raises LocalError with what to do when it does not."""
        if self._about is None:
            try:
                answer = self.process.ask({"verb": "describe"}, START_SECONDS * self.patience)
            except DoorBroken as error:
                said = "".join(f"\n  {line}" for line in list(self.process.stderr)[-SHOWN_STDERR:])
                raise LocalError(f"{shlex.join(self.command)}: {error}{said}") from error
            self._about = self._described(answer)
        return self._about

    def _described(self, answer: Answer) -> About:
        said = answer.ok
        if said is None:
            raise LocalError(f"{shlex.join(self.command)} does not answer `describe`: {answer.refusal or answer}")
        if said.get("door") != DOOR_VERSION or said.get("spec") != 1:
            raise LocalError(
                f"{shlex.join(self.command)} reports `door` {said.get('door')!r} and `spec` {said.get('spec')!r}; "
                f"this suite needs `door` {DOOR_VERSION} (the version of the --exec interface) and `spec` 1"
            )
        roles, supports = said.get("roles", []), said.get("supports", [])
        if not all(
            isinstance(names, list) and all(isinstance(name, str) for name in names) for names in (roles, supports)
        ):
            raise LocalError(f"{shlex.join(self.command)}: `roles` and `supports` of describe must be lists of names")
        return About(
            name=str(said.get("name", "?")),
            version=str(said.get("version", "?")),
            door=f"--exec {quoted(shlex.join(self.command))}",
            roles=tuple(roles),
            supports=tuple(supports),
        )

    def lacks(self, case: Case) -> Conclusion | None:
        """Why a case cannot be asked of this testee; None: it can."""
        about = self.about()
        needs = list(case.needs)
        if case.rung >= Rung.LIVE:
            needs.append("start")
            if case.role is not None and case.role.name.lower() not in about.roles:
                return Unsupported(f"it has no {case.role.name.lower()} role")
        # Names in capitals are features of the protocol: HELLO says whether it has those.
        missing = [name for name in needs if not name.isupper() and name not in (*about.supports, PEERS)]
        return Unsupported(f"it does not support {', '.join(missing)}") if missing else None

    @contextmanager
    def trial(self, trial: Trial) -> Iterator[ExecTestee]:
        yield ExecTestee(self.process, trial, self.seconds)

    @asynccontextmanager
    async def live_trial(self, trial: Trial) -> AsyncIterator[Any]:
        """Rung 3: the testee starts a node of that role, once a run, and the suite dials it. Rung 4: it starts as many
        as the case asks for, in processes of their own."""
        if trial.case.rung is Rung.CHAOS:
            async with chaos_trial(trial, self._pool()) as town:
                yield town
            return
        assert trial.case.role is not None
        site = await self._site_of(trial.case.role, trial)
        assert site.hello is not None
        lacks = [
            name
            for name in trial.case.needs
            if name in Feature.__members__ and Feature[name] not in site.hello.features
        ]
        if lacks:
            raise Unsupported(f"HELLO does not announce the feature {', '.join(lacks)}")
        async with live_trial(trial, site) as testee:
            yield testee

    def _pool(self) -> Pool:
        if self._processes is None:
            self._processes = Pool((self.stock(),), patience=self.patience)
        return self._processes

    def stock(self) -> Stock:
        """What rung 4 needs to make nodes of this testee."""
        return Stock(self.command, self.process.cwd, self.about())

    async def _site_of(self, role: Role, trial: Trial) -> Site:
        """Where the node of that role is. Raises Failed if it does not start."""
        async with self._starting:
            patience = max(self.patience, trial.patience) * trial.slowness
            variant = next((need for need in trial.case.needs if need in (WELCOME, FIRST_STAGE, POOL)), "")
            # A pool's verifier remembers its stages, so each try gets its own.
            key = role, f"{trial.case.id} {trial.again}" if variant == POOL else variant
            starts, site = self._sites.get(key, (0, None))
            if trial.again and isinstance(site, Failed) and site.finding.timed:
                site = None
            if site is not None and self.process.running and self.process.starts == starts:
                if isinstance(site, Failed):
                    raise site.with_traceback(None)
                return site
            listen = self._places.enter_context(free_places(PLACES))
            answer = await trio.to_thread.run_sync(self._start, role, variant, listen, patience)
            assert self._authority is not None
            dial = Dial.at(answer["address"], self._authority)
            site = Site(dial, listen=listen, tell=partial(self._tell, answer.get("node")))
            try:
                site.hello = await ask(dial, HELLO_SECONDS * patience)
            except Refused as error:
                site = shut_out(error)
            except Unreachable as error:  # it was started by this door and can be again, so the run goes on
                site = Failed("C-3", str(error), "HELLO", "none", timed=error.finding.timed)
            self._sites[key] = self.process.starts, site
            if isinstance(site, Failed):
                raise site
            return site

    async def _tell(self, node: str, trial: Trial, verb: str, key: str) -> bool:
        """See :attr:`conformance.live._kit.harness.Site.tell`."""
        asking = partial(ExecTestee(self.process, trial, self.seconds).ask, verb, node=node, key=key)
        return (await trio.to_thread.run_sync(asking)).ok is not None

    def _start(self, role: Role, variant: str, listen: tuple[tuple[str, int], ...], patience: float) -> dict[str, Any]:
        if self._authority is None:
            self._authority = Authority.new()
        names = self.about().roles
        together = WITH_GUESTS if variant == WELCOME else TOGETHER.get(role, (role,))
        roles = [each for each in together if each.name.lower() in names]
        is_pooled = variant in (FIRST_STAGE, POOL)
        identity = self._authority.testee(f"node-{role.name.lower()}")
        request = {
            "verb": "start",
            "roles": [each.name.lower() for each in roles],
            "listen": True,
            "peers": [f"{host}:{port}" for host, port in listen],
            "identity": {
                "certificate": pem(identity.chain[0]).decode(),
                "key": key_pem(identity.key).decode(),
                "authority": pem(self._authority.certificate).decode(),
            },
            "config": {"target": TARGET, "draft": DRAFT} | (POOL_CONFIG | {variant: 1} if is_pooled else {}),
        }
        try:
            answer = self.process.ask(request, START_SECONDS * patience)
        except DoorBroken as error:
            said = f"start of a {role.name.lower()}: {error}"
            raise Failed(DOOR, said, "an address", "none", timed=isinstance(error, DoorSilent)) from error
        if answer.unsupported is not None:
            raise Unsupported(answer.unsupported)
        if answer.ok is None:
            said = answer.refusal and f"{answer.refusal} {answer.refusal.text}"
            raise Failed(DOOR, f"start of a {role.name.lower()} gave no address", "an address", said)
        started(answer.ok, f"a {role.name.lower()}")
        return answer.ok

    def __enter__(self) -> ExecDoor:
        return self

    def __exit__(self, *error: object) -> None:
        self._places.close()
        self.process.close()
        if self._processes is not None:
            self._processes.close()
