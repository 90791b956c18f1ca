"""The manifests in deploy/kubernetes are consistent with the program and with each other."""

from __future__ import annotations

import argparse
import re
import shlex
from pathlib import Path

import pytest

from dsdproto.registry import Role
from reference_nodes.cli.main import make_parser
from reference_nodes.http import parse_place
from tests.http.plain_requests import ask, serve_node
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.manifests import (
    CONFIG_MAPS,
    FOLDER,
    KUSTOMIZATION,
    SERVICES,
    STEPS,
    WORKLOADS,
    container_of,
    expanded,
    of_kind,
    port_of,
    read,
    selects,
)


def options_of(workload: str) -> argparse.Namespace:
    container = container_of(workload)
    sources = (CONFIG_MAPS[source["configMapRef"]["name"]] for source in container.get("envFrom", ()))
    variables = {name: value for source in sources for name, value in source.items()}
    return make_parser().parse_args(expanded(container["args"], variables))


def workload_of(service: str, port: int, name: str) -> str:
    """The one workload of a service. It must have the port under that name."""
    spec = SERVICES[service]
    (workload,) = (each for each in WORKLOADS if selects(spec["selector"], each, f"{each}-0"))
    assert {"name": name, "port": port} in spec["ports"] and port_of(container_of(workload), name) == port
    return workload


@pytest.mark.parametrize("workload", WORKLOADS)
def test_container_addresses_match_the_services(workload: str) -> None:
    container, options = container_of(workload), options_of(workload)
    listening = {"link": options.port} | ({"http": parse_place(options.http)[1]} if options.http else {})
    assert {port["name"]: port["containerPort"] for port in container["ports"]} == listening
    dialed = set()
    for kind, service, port in (peer.split(":") for peer in options.peer):
        assert kind == "dns" and SERVICES[service]["clusterIP"] == "None"
        dialed |= set(options_of(workload_of(service, int(port), "link")).roles)
    assert Role.LEADER in dialed
    program, *words = container["lifecycle"]["preStop"]["exec"]["command"]
    assert program == "dsdp" and make_parser().parse_args(words).name == options.name
    timeout_s = make_parser().parse_args(words).timeout
    assert WORKLOADS[workload]["template"]["spec"]["terminationGracePeriodSeconds"] > timeout_s


@pytest.mark.parametrize("workload", WORKLOADS)
def test_the_guide_makes_a_token_with_the_roles_of_a_container_and_no_more(workload: str) -> None:
    (secret,) = (each["valueFrom"] for each in container_of(workload)["env"] if each["name"] == "DSDP_TOKEN")
    common = re.search(r'-- dsdp (token .*) "\$@"', STEPS[1])
    own = re.search(rf"^token (.*) \| keep {secret['secretKeyRef']['name']}$", STEPS[1], re.M)
    assert common and own
    token, options = make_parser().parse_args(shlex.split(f"{common[1]} {own[1]}")), options_of(workload)
    assert set(token.roles) - {Role.VOTER} == {*options.roles, *([Role.CLIENT] if options.http else [])}
    scaler = of_kind("HorizontalPodAutoscaler").get(workload)
    assert token.fleet > (scaler["maxReplicas"] if scaler else WORKLOADS[workload]["replicas"])
    ((service, port),) = (address.split(":") for address in token.advertise)
    assert workload_of(service, int(port), "link") == "dsdp-leader"
    assert not selects(SERVICES[service]["selector"], "dsdp-leader", "dsdp-leader-1")


def test_unready_leaders_are_published_only_for_links() -> None:
    for name, spec in SERVICES.items():
        (port,) = spec["ports"]
        if workload_of(name, port["port"], port["name"]) == "dsdp-leader":
            assert spec.get("publishNotReadyAddresses", False) == (port["name"] == "link"), name


@in_trio
async def test_leader_serves_the_readiness_probe_and_autoscaler_metrics(tmp_path: Path) -> None:
    async with serve_node(LiveCluster.create(tmp_path), api_key="secret") as (_, server):
        assert (await ask(server, "GET", container_of("dsdp-leader")["readinessProbe"]["httpGet"]["path"]))[0] == 200
        metrics = (await ask(server, "GET", "/metrics", authorization="Bearer secret"))[2]
    (job,) = read(FOLDER / "metrics" / "prometheus.yaml")[0]["scrape_configs"]
    (found,) = job["dns_sd_configs"]
    service, namespace, *_ = found["names"][0].split(".")
    assert (service, namespace) == (WORKLOADS["dsdp-leader"]["serviceName"], KUSTOMIZATION["namespace"])
    assert found["port"] == port_of(container_of("dsdp-leader"), "http")
    (rule,) = read(FOLDER / "metrics" / "adapter.yaml")[0]["externalRules"]
    names, job_name = re.findall(r'"(.*?)"', rule["seriesQuery"])
    assert job_name == job["job_name"]
    for scaler in of_kind("HorizontalPodAutoscaler").values():
        (role,) = options_of(scaler["scaleTargetRef"]["name"]).roles
        name = scaler["metrics"][0]["external"]["metric"]["name"]
        assert role.name.lower() in name and re.fullmatch(names, name) and f"\n{name} " in metrics
