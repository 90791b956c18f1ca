"""Change the models and roles of a running node.

Both are announced on the existing links (clauses C-18, RL-1). A peer without role changes has to reconnect instead, so
a change waits for the responses that depend on its link.
"""

from __future__ import annotations

import gc
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from dsdpmodels.base import capacity_of, prefix_cache_of, sessions_of
from dsdproto._verifiers import MemberTag, Verifiers
from dsdproto.effects import Effect, Show
from dsdproto.node import NodeMachine, RoleMachine, follows_role_changes
from dsdproto.registry import Role
from dsdproto.roles._pool_head import PoolHead
from dsdproto.roles.drafter import Drafter
from dsdproto.roles.verifier import Verifier
from dsdpsystem._memory import trim_heap
from reference_nodes.assembly import features_of, role_machine
from reference_nodes.running import Node
from reference_nodes.runtime.executors import Executor
from reference_nodes.runtime.offers import LoadedDraft, LoadedTarget
from reference_nodes.runtime.stage_loading import LoadedHead, LoadedStage

Target = LoadedTarget | LoadedHead
"""A whole target model, or the first layers of one that is split across machines."""
Loaded = Target | LoadedStage | LoadedDraft


def name_of(loaded: Loaded) -> str:
    """Return the name under which the model is offered."""
    return (loaded.plan if isinstance(loaded, LoadedHead) else loaded.offer).name


class _Executors:
    """Routes each job to its target's executor. The targets share one worker, as they share a processor."""

    inline = False

    def __init__(self) -> None:
        self.members: dict[int, Executor] = {}

    @property
    def backend(self) -> Any:
        """The backend of the oldest target, which the status document describes."""
        return getattr(next(iter(self.members.values()), None), "backend", None)

    def run(self, work: Any) -> Any:
        return self.members[work.member].run(work.inner) if isinstance(work, MemberTag) else self.members[0].run(work)


class LoadedModels:
    """The owner of the models of a node under ``dsdp up``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._targets: dict[int, Target] = {}
        self._verifiers, self._executors = Verifiers(node.host.machine.links), _Executors()
        if (first := node.loaded.pop(Role.VERIFIER, None)) is not None:
            self._targets[0], self._verifiers.members[0] = first, node.verifiers[0]
            self._executors.members[0] = node.host.executors[Role.VERIFIER]

    @property
    def verifiers(self) -> dict[str, Verifier]:
        """The verifiers, by target name."""
        return {name_of(each): self._verifiers.members[number] for number, each in self._targets.items()}

    def all(self) -> list[Loaded]:
        return [*self._targets.values(), *self._node.loaded.values()]

    def get(self, role: Role, name: str) -> Loaded:
        return next(each for each in self.all() if (role_of(each), name_of(each)) == (role, name))

    @property
    def roles(self) -> set[Role]:
        """The roles that the node declares in HELLO."""
        return {Role(role) for role in self._node.hello.roles}

    def pause(self, model: str | None, machine: NodeMachine, now: float) -> list[Effect]:
        """Make one target's verifier keep its queued sessions waiting, and resume the others."""
        if self._targets and (model or machine.roles[Role.VERIFIER] is self._verifiers):
            self._install_router(machine)
            return machine.perform(Role.VERIFIER, self._verifiers.pause(model, now), now)
        return []

    def close(self) -> None:
        """Abort the jobs of split models at shutdown, so that no thread keeps waiting for a stage."""
        for each in self._targets.values():
            if isinstance(each, LoadedHead):
                each.executor.close()

    async def change(
        self,
        drop: Collection[Loaded] = (),
        add: Collection[Loaded] = (),
        roles: Collection[Role] | None = None,
        *,
        force: bool = False,
    ) -> bool:
        """Apply all changes atomically. Return False instead if that would interrupt a response or a running job.

        :param add: a draft model replaces the current one. A head that is also in ``drop`` is restarted.
        :param roles: the new roles, including those of ``add``; None leaves them unchanged.
        :param force: apply the changes even if that interrupts responses.
        """
        done = False
        changes_roles = roles is not None and set(roles) != self.roles

        def call(machine: NodeMachine, now: float) -> list[Effect]:
            nonlocal done
            leaving = [self._verifiers.members[n] for n, each in self._targets.items() if _among(each, drop)]
            interrupts = any(each.is_in_use for each in leaving)
            interrupts |= changes_roles and self._roles_are_in_use(machine, roles or ())
            # The targets' shared worker may be busy with a target that is not being dropped.
            is_running = any(one.running or isinstance(one, PoolHead) for one in leaving)  # It may be in its trial.
            at_work = [each for each in drop if not isinstance(each, Target) or is_running]
            if (interrupts and not force) or any(self._node.host.computes(role_of(each)) for each in at_work):
                return []
            done, effects = True, list[Effect]()
            if roles is not None and changes_roles:
                effects += self._take_roles(machine, set(roles), now)
            for each in drop:
                effects += self._drop(machine, each, now)
            for each in add:
                effects += self._add(machine, each, now)
            return effects

        await self._node.host.call(call)
        return done

    def _roles_are_in_use(self, machine: NodeMachine, roles: Collection[Role]) -> bool:
        """Return whether a change to ``roles`` would interrupt a response."""
        stops_leading = Role.LEADER in self.roles and Role.LEADER not in roles
        in_use = {link for link, _ in machine.owners}
        closing = [up for link, up in machine.links.items() if link in in_use and not follows_role_changes(up)]
        needs_link = any(set(up.peer.roles) != {Role.DRAFTER} for up in closing)
        return (stops_leading or needs_link) and self._node.has_active_sessions()

    def _take_roles(self, machine: NodeMachine, roles: set[Role], now: float) -> list[Effect]:
        """Announce the roles, and start or stop the leader. The other roles come and go with their models."""
        node = self._node
        numbers = tuple(sorted(map(int, roles)))
        node.config = replace(node.config, roles=tuple(sorted(roles)))
        node.peers.take_roles(numbers)
        effects: list[Effect] = []
        if Role.LEADER not in roles and Role.LEADER in machine.roles:
            effects += machine.remove_role(Role.LEADER, now)
        effects += machine.declare_roles(numbers, now)
        if Role.LEADER in roles and Role.LEADER not in machine.roles:
            effects += _install_role(machine, Role.LEADER, role_machine(node.config, machine, Role.LEADER), now)
        return effects

    def _drop(self, machine: NodeMachine, loaded: Loaded, now: float) -> list[Effect]:
        host, role = self._node.host, role_of(loaded)
        if isinstance(loaded, Target):
            self._install_router(machine)
            number = next(number for number, each in self._targets.items() if each is loaded)
            del self._targets[number], self._executors.members[number]
            if isinstance(loaded, LoadedHead):
                loaded.executor.close()
            return machine.perform(role, self._verifiers.remove(number), now)
        effects = self._leave_drafts(machine, loaded, now) if isinstance(loaded, LoadedDraft) else []
        effects += machine.remove_role(role, now)
        del host.executors[role], self._node.loaded[role]
        return effects + machine.perform(role, [Show(())], now)  # Tell peers that the role has no model now.

    def _add(self, machine: NodeMachine, loaded: Loaded, now: float) -> list[Effect]:
        node, role = self._node, role_of(loaded)
        instance = role_machine(node.config, machine, role, loaded, node.notary)
        if isinstance(loaded, Target):
            assert isinstance(instance, Verifier)
            self._install_router(machine)
            number, effects = self._verifiers.add(
                instance, () if isinstance(loaded, LoadedHead) else (loaded.offer,), now
            )
            self._targets[number], self._executors.members[number] = loaded, loaded.executor
            # Links negotiate features once, and this target may be faster without trees. Busy links keep them.
            features = features_of(node.config, self._targets.values())
            if set(machine.hello.features) - set(features):
                in_use = {link for link, _ in machine.owners}
                for link in node.links_to(Role.LEADER, engines=True):
                    if link.number not in in_use:
                        link.close("this node's features have changed")
            machine.hello = replace(machine.hello, features=features)
            return machine.perform(role, effects, now)
        node.loaded[role], node.host.executors[role] = loaded, loaded.executor
        if isinstance(loaded, LoadedDraft) and role in machine.roles:
            effects = self._leave_drafts(machine, loaded, now)
        else:
            effects = _install_role(machine, role, instance, now)
        return effects + machine.perform(role, [Show((loaded.offer,))], now)  # Announce the model to peers.

    def _leave_drafts(self, machine: NodeMachine, loaded: LoadedDraft, now: float) -> list[Effect]:
        """Make the running drafter leave its sessions, and adopt the offer and capacity of ``loaded``."""
        drafter = machine.roles[Role.DRAFTER]
        assert isinstance(drafter, Drafter)
        limits = capacity_of(loaded.backend), sessions_of(loaded.backend, self._node.config.max_drafted)
        return machine.perform(
            Role.DRAFTER, drafter.change(loaded.offer, *limits, prefix_cache_of(loaded.backend)), now
        )

    def _install_router(self, machine: NodeMachine) -> None:
        """Install the multi-target router. This is deferred so that a node with one fixed target has no overhead."""
        if 0 in self._targets and machine.roles[Role.VERIFIER] is not self._verifiers:
            self._verifiers.offers[0] = tuple(each for each in machine.hello.models if each.role == Role.VERIFIER)
        machine.roles[Role.VERIFIER], self._node.host.executors[Role.VERIFIER] = self._verifiers, self._executors


def collect() -> None:
    """Free the memory of unloaded models, and exempt the remaining objects from garbage collection."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    trim_heap()


def _install_role(machine: NodeMachine, role: Role, instance: RoleMachine, now: float) -> list[Effect]:
    """Install a new role machine, and notify it of the existing links."""
    machine.roles[role] = instance
    links = [link for link in machine.links.values() if not link.state]
    return [effect for link in links for effect in machine.perform(role, instance.handle(link, now), now)]


def role_of(loaded: Loaded) -> Role:
    """Return the role that runs this model."""
    roles: Mapping[type, Role] = {LoadedStage: Role.STAGE, LoadedDraft: Role.DRAFTER}
    return roles.get(type(loaded), Role.VERIFIER)


def _among(loaded: Loaded, others: Collection[Loaded]) -> bool:
    return any(each is loaded for each in others)
