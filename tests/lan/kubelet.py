"""A mock kubelet for the manifests: pods are sandboxes in network namespaces, and dnsmasq resolves services.

There is no kube-proxy, so a service with a cluster IP resolves to its pods like a headless one.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import stat
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from tests.lan.deployments import container_deployment
from tests.lan.processes import HANG_TIMEOUT_S
from tests.lan.sandbox import Sandbox
from tests.lan.terminals import Machines, Terminal
from tests.support.manifests import (
    KUSTOMIZATION,
    SERVICES,
    WORKLOADS,
    Object,
    container_of,
    expanded,
    port_of,
    selects,
)
from tests.support.waiting import block_until

HOST = "host"
"""The machine that runs the name server and the test. Every other machine is one pod's network."""
DOMAIN = f"{KUSTOMIZATION['namespace']}.svc.cluster.local"
IMAGE = container_deployment()
POLL_INTERVAL_S = 0.2


@contextlib.contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Move this thread into the network namespace within the block."""
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{namespace}") as other:
        assert setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            setns(own.fileno(), 0)


def until(condition: Callable[[], Any], what: str) -> None:
    """Poll a condition, because probes have no change notifications."""
    block_until(condition, HANG_TIMEOUT_S, POLL_INTERVAL_S, what)


@dataclass
class Pod:
    workload: str
    name: str
    ip: str
    sandbox: Sandbox
    terminal: Terminal
    ready: bool = False

    @property
    def container(self) -> Object:
        return container_of(self.workload)

    @property
    def pid(self) -> int:
        """The host PID of the container's first process."""
        return int(Path(f"/proc/{self.terminal.pid}/task/{self.terminal.pid}/children").read_text())

    def passes(self, probe: str, seconds: float = HANG_TIMEOUT_S) -> bool:
        """Run a probe. One that the container does not define passes."""
        assert not self.terminal.over, f"{self.name} has ended:\n{''.join(self.terminal.lines)}"
        if (definition := self.container.get(probe)) is None:
            return True
        try:
            if get := definition.get("httpGet"):
                url = f"http://{self.ip}:{port_of(self.container, get['port'])}{get['path']}"
                return httpx.get(url, timeout=seconds, trust_env=False, verify=False).status_code < 400
            socket.create_connection(
                (self.ip, port_of(self.container, definition["tcpSocket"]["port"])), seconds
            ).close()
        except (OSError, httpx.TransportError):
            return False
        return True

    def exec_prefix(self) -> list[str]:
        """Return the command prefix that runs a program in the container."""
        user = str(self.sandbox.user)
        spaces = ("--mount", "--net", "--pid", "--uts", "--root", "--wd")
        variables = (f"{name}={value}" for name, value in self.sandbox.environment.items())
        return ["nsenter", "-t", str(self.pid), *spaces, "-S", user, "-G", user, "env", "-i", *variables]


class Kubelet:
    """To be used :func:`inside` the namespace of :data:`HOST`. The folder ``secrets`` has files NAME/KEY."""

    def __init__(self, machines: Machines, config_maps: dict[str, dict[str, str]]) -> None:
        self.pods: dict[str, Pod] = {}
        self.secrets = machines.folder / "secrets"
        self._machines, self._config_maps = machines, config_maps
        self._free = (machine for machine in machines.lan.machines if machine != HOST)
        self._hosts, self._resolver = machines.folder / "hosts", machines.folder / "resolv.conf"
        self._hosts.touch()
        self._resolver.write_text(f"nameserver {machines.lan.ip(HOST)}\nsearch {DOMAIN}\noptions ndots:5\n")
        self.outside: dict[str, str] = {}
        """Addresses of host names that are not services."""
        options = ("--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--address=/#/")
        self._dns = self.run(HOST, "dnsmasq", *options, f"--addn-hosts={self._hosts}")
        self._dns.wait_for_output("started")

    def run(self, machine: str, *command: str) -> Terminal:
        """Run a program on a machine, with this name server and its own host name."""
        setup = 'mount --bind "$0" /etc/resolv.conf && hostname "$1" && shift && exec "$@"'
        unshare = ("unshare", "--mount", "--uts", "sh", "-c", setup, str(self._resolver), machine)
        return self._machines.begun(Terminal([*self._machines.command(machine), *unshare, *command], {}, machine))

    def create(self, workload: str, name: str) -> Pod:
        """Start a pod at a new address. A StatefulSet pod reuses the volume for its name."""
        spec, container = WORKLOADS[workload]["template"]["spec"], container_of(workload)
        machine = next(self._free)
        (volume,) = (mount["name"] for mount in container["volumeMounts"] if mount["mountPath"] == IMAGE.data_dir)
        claims = {claim["metadata"]["name"] for claim in WORKLOADS[workload].get("volumeClaimTemplates", ())}
        volume_dir = self._machines.folder / f"{volume}-{name if volume in claims else machine}"
        _give_to_group(volume_dir, spec["securityContext"])
        (root := self._machines.folder / f"root-{machine}").mkdir()
        variables = self._variables(container, name)
        sandbox = Sandbox(root, volume_dir, IMAGE.data_dir, spec["securityContext"]["runAsUser"], variables)
        argv = expanded([*container.get("command", ["dsdp"]), *container["args"]], variables)
        terminal = self.run(machine, *sandbox.command(), *argv)
        self.pods[name] = Pod(workload, name, self._machines.lan.ip(machine), sandbox, terminal)
        self.publish()
        return self.pods[name]

    def _variables(self, container: Object, name: str) -> dict[str, str]:
        found = {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "PYTHONPATH": str(Path(__file__).parents[2])}
        found |= IMAGE.environment
        for source in container.get("envFrom", ()):
            found |= self._config_maps[source["configMapRef"]["name"]]
        for variable in container["env"]:
            if secret := variable["valueFrom"].get("secretKeyRef"):
                file = self.secrets / secret["name"] / secret["key"]
                if file.exists() or not secret.get("optional"):
                    found[variable["name"]] = file.read_text()
            else:
                assert variable["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
                found[variable["name"]] = name
        return found

    def wait_until_ready(self, *pods: Pod) -> None:
        for pod in pods:
            for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
                until(lambda: pod.passes(probe), f"{probe} of {pod.name}")  # noqa: B023
            pod.ready = True
            self.publish()

    def delete(self, pod: Pod) -> str:
        """Delete a pod, and return its output. No signal is sent, because its hook must stop it."""
        pod.ready = False
        self.publish()
        hook = pod.container["lifecycle"]["preStop"]["exec"]["command"]
        self._machines.begun(Terminal([*pod.exec_prefix(), *hook], {}, "preStop"))
        output = pod.terminal.wait_for_exit()
        del self.pods[pod.name]
        self.publish()
        return output

    def endpoints(self, service: str) -> list[Pod]:
        spec = SERVICES[service]
        chosen = (pod for pod in self.pods.values() if selects(spec["selector"], pod.workload, pod.name))
        return [pod for pod in chosen if pod.ready or spec.get("publishNotReadyAddresses")]

    def publish(self) -> None:
        lines = [f"{pod.ip} {service}.{DOMAIN}\n" for service in SERVICES for pod in self.endpoints(service)]
        self._hosts.write_text("".join(lines + [f"{ip} {name}\n" for name, ip in self.outside.items()]))
        os.kill(self._dns.pid, signal.SIGHUP)


def _give_to_group(volume: Path, context: Object) -> None:
    """What ``fsGroup`` does at each mount: the group may read and write all files."""
    volume.mkdir(exist_ok=True)
    folders = stat.S_ISGID | 0o770
    if context.get("fsGroupChangePolicy") != "OnRootMismatch" or volume.stat().st_mode & folders != folders:
        for path in (volume, *volume.rglob("*")):
            path.chmod(path.stat().st_mode | (folders if path.is_dir() else 0o660))
