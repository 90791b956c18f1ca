"""deploy/kubernetes against Kubernetes' own API server, and against the program with a stand-in for the kubelet."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tests.lan.kubelet import HOST, Kubelet, Pod, inside, until
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces
from tests.lan.processes import HANG_TIMEOUT_S
from tests.lan.programs import certificate, needs
from tests.lan.terminals import Machines, Terminal
from tests.support.live_nodes import TARGET, drafter
from tests.support.manifests import CONFIG_MAPS, FOLDER, GUIDE, ROOT, SERVICES, STEPS, WORKLOADS, of_kind, read
from tests.support.processes import DSDP

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]
SET_UP, POD_TOKENS, LAPTOP_TOKEN = STEPS
SLOW_TARGET = f"{TARGET}@20,0,0"
"""Slow enough for an answer to outlast the start of `dsdp drain`."""
LONG_TOKENS = 1500


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """The test runs in the first machine's namespace, so it cannot reach other networks."""
    names = (HOST, *(f"pod{number}" for number in range(9)), "laptop")
    with open_namespaces(names, None) as lan, contextlib.ExitStack() as stack, inside(lan.namespace(HOST)):
        yield Machines(lan, tmp_path, stack)


def shell(script: str, **environment: str) -> str:
    done = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", script],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0 and "Warning" not in done.stderr, done.stderr
    return done.stdout


# ---------------------------------------------------------------- the API server


def control_plane(machines: Machines) -> str:
    """Start etcd, the API server and the controllers. Return the path of a kubeconfig."""
    folder, server = machines.folder, "https://127.0.0.1:6443"
    cert, key = certificate(folder, "IP:127.0.0.1")
    (folder / "users.csv").write_text("secret,admin,admin,system:masters\n")
    config = {
        "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": str(cert)}}],
        "users": [{"name": "test", "user": {"token": "secret"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (kubeconfig := folder / "kubeconfig").write_text(json.dumps(config))

    def start(line: str) -> None:
        machines.begun(Terminal(shlex.split(line), {}, line))

    start(f"etcd --data-dir {folder}/etcd")
    start(
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1"
        f" --advertise-address {machines.lan.ip(HOST)} --tls-cert-file {cert} --tls-private-key-file {key}"
        f" --service-account-issuer {server} --service-account-key-file {cert} --service-account-signing-key-file {key}"
        f" --service-cluster-ip-range 10.96.0.0/24 --token-auth-file {folder}/users.csv"
    )
    ready_check = ["kubectl", "--kubeconfig", str(kubeconfig), "get", "--raw", "/readyz"]
    until(lambda: subprocess.run(ready_check, capture_output=True).returncode == 0, "the API server is ready")
    start(f"kube-controller-manager --kubeconfig {kubeconfig} --leader-elect=false --secure-port 0")
    return str(kubeconfig)


@needs("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
def test_api_server_accepts_the_manifests_and_pods(machines: Machines) -> None:
    environment = {"KUBECONFIG": control_plane(machines), "KUBECACHEDIR": str(machines.folder / "cache")}

    def get(kind: str) -> dict[str, Any]:
        items = json.loads(shell(f"kubectl -n dsdp get {kind} -o json", **environment))["items"]
        return {item["metadata"]["name"]: item for item in items}

    apply_step, key_step, wait_step = SET_UP.splitlines()
    shell(f"{apply_step}\n{key_step}", **environment)
    until(lambda: len(get("pods")) == 5, "three leaders, a verifier and a drafter")
    assert len(get("persistentvolumeclaims")) == 3
    with pytest.raises(AssertionError, match=r'violates PodSecurity "restricted'):
        shell("kubectl -n dsdp run careless --image dsdp", **environment)

    # No container runs here, so the test reports one as started and responds in its place.
    status = {"status": {"containerStatuses": [{"name": "node", "started": True}]}}
    shell(f"kubectl -n dsdp patch pod dsdp-leader-0 --subresource status -p '{json.dumps(status)}'", **environment)
    shell(wait_step + "\n" + re.sub(r"kubectl -n dsdp exec \S+ --", "echo", POD_TOKENS), **environment)
    secrets = get("secrets")
    for pod in get("pods").values():
        for variable in pod["spec"]["containers"][0]["env"]:
            if wanted := variable["valueFrom"].get("secretKeyRef"):
                assert secrets[wanted["name"]]["data"][wanted["key"]]
    reading = next(line for line in GUIDE.splitlines() if "get secret" in line)
    assert re.fullmatch("[0-9a-f]{48}", shell(reading, **environment))

    # The other tests read the manifests without kustomize, which only adds the names of the image and the ConfigMap.
    built = re.sub(r"(dsdp-models)-\w+|(?<=image: )\S+/(dsdp):\S+", r"\1\2", shell(f"kubectl kustomize {FOLDER}"))
    found = {
        each["metadata"]["name"]: each["spec"]
        for each in yaml.safe_load_all(built)
        if "template" in each.get("spec", ())
    }
    assert in_any_order(found) == in_any_order(WORKLOADS)


def in_any_order(value: Any) -> Any:
    """Convert lists of named items to dicts, so that order is ignored."""
    if isinstance(value, list) and all(isinstance(item, dict) and "name" in item for item in value):
        value = {item["name"]: item for item in value}
    return {key: in_any_order(item) for key, item in value.items()} if isinstance(value, dict) else value


# ---------------------------------------------------------------- the program


def run_guide_steps(kubelet: Kubelet, script: str) -> str:
    """Steps of the guide, with a `kubectl` that runs commands in the first leader and keeps secrets as files."""
    first = kubelet.pods.get("dsdp-leader-0")
    kubectl = f"""kubectl() {{
        case "$*" in
            "-n dsdp exec dsdp-leader-0 -- "*) shift 5; {shlex.join(first.exec_prefix()) if first else "false"} "$@" ;;
            "-n dsdp create secret generic "*=/dev/stdin)
                key=${{7#--from-file=}}; mkdir -p "{kubelet.secrets}/$6"; cat > "{kubelet.secrets}/$6/${{key%=*}}" ;;
            *) false ;;
        esac
    }}"""
    return shell(f"{kubectl}\n{script}")


class Api:
    """An API client for a leader behind the service, with the key from the secret."""

    def __init__(self, kubelet: Kubelet, leader: Pod) -> None:
        assert leader in kubelet.endpoints("dsdp-api")
        self._url = f"http://{leader.ip}:{SERVICES['dsdp-api']['ports'][0]['port']}"
        key = (kubelet.secrets / "dsdp-api-key" / "key").read_text()
        self._options: dict[str, Any] = {"headers": {"X-Api-Key": key}, "timeout": HANG_TIMEOUT_S, "trust_env": False}

    def pieces(self, tokens: int, **more: Any) -> Iterator[str]:
        body = {"prompt": "Once", "max_tokens": tokens, "seed": 7, "stream": True, **more}
        with httpx.stream("POST", f"{self._url}/v1/completions", json=body, **self._options) as response:
            assert response.status_code == 200, response.read()
            for line in response.iter_lines():
                if line.startswith("data: {"):
                    yield json.loads(line.removeprefix("data: "))["choices"][0]["text"]

    def metric(self, name: str) -> float:
        found = re.search(rf"^{name} (\S+)", httpx.get(f"{self._url}/metrics", **self._options).text, re.M)
        assert found, name
        return float(found[1])


def links(pod: Pod, role: str) -> int:
    """How many nodes of a role it is linked to, by its log."""
    events = re.findall(rf"^(linked|unlinked) .*\(.*{role}", "".join(pod.terminal.lines), re.M)
    return events.count("linked") - events.count("unlinked")


def set_up(kubelet: Kubelet) -> list[Pod]:
    """Follow the guide, and return the leaders, a verifier and a drafter."""
    run_guide_steps(kubelet, SET_UP.splitlines()[1])
    first = kubelet.create("dsdp-leader", "dsdp-leader-0")
    kubelet.create("dsdp-leader", "dsdp-leader-1").terminal.wait_for_exit(1)
    until(lambda: first.passes("startupProbe"), "the first leader has started")
    assert first.passes("livenessProbe") and not first.passes("readinessProbe")
    run_guide_steps(kubelet, POD_TOKENS)
    others = [kubelet.create("dsdp-leader", f"dsdp-leader-{number}") for number in (1, 2)]
    pods = [first, *others, kubelet.create("dsdp-verifier", "verifier-a"), kubelet.create("dsdp-drafter", "drafter")]
    kubelet.wait_until_ready(*pods)
    until(lambda: links(first, "drafter") == 1 and links(first, "leader") == 2, "all are linked")
    return pods


@pytest.fixture
def kubelet(machines: Machines) -> Iterator[Kubelet]:
    (name,) = CONFIG_MAPS
    kubelet = Kubelet(machines, {name: {"MODEL": SLOW_TARGET, "DRAFT_MODEL": drafter(1)}})
    yield kubelet
    for pod in kubelet.pods.values():
        print(f"{pod.name}:\n{''.join(pod.terminal.lines)}")


@needs("dnsmasq", "nginx", "nsenter", "openssl")
def test_the_pods_serve_and_outlive_each_other(machines: Machines, kubelet: Kubelet) -> None:
    first, second, _, verifier, _ = set_up(kubelet)
    api = Api(kubelet, first)
    text = "".join(api.pieces(LONG_TOKENS, commit="quorum"))
    assert api.metric("dsdp_spec_decode_num_accepted_tokens_total") > 0
    assert "All is well" in run_guide_steps(kubelet, next(line for line in GUIDE.splitlines() if "dsdp status" in line))

    # The first leader finishes its response, and restarts at another address with the same identity.
    pieces = api.pieces(LONG_TOKENS)
    first_chunk = next(pieces)
    log = kubelet.delete(first)
    assert "leaving: waiting for 1 session" in log and first_chunk + "".join(pieces) == text
    assert "key=" not in log and "dsdp-join-" not in log, "secrets must not reach a pod's log"
    first = kubelet.create("dsdp-leader", first.name)
    kubelet.wait_until_ready(first)
    assert first.terminal.wait_for_output(r"node (\S+) \(") in log

    # Machines can still join. The new verifier takes over a session from the old one.
    kubelet.wait_until_ready(new := kubelet.create("dsdp-verifier", "verifier-b"))
    until(lambda: links(second, "verifier") == 2, "the second leader has both verifiers")
    answers = [Api(kubelet, second).pieces(LONG_TOKENS) for _ in range(2)]
    first_chunks = [next(pieces) for pieces in answers]
    assert "leaving: waiting for 1 session" in kubelet.delete(verifier)
    assert [first_chunk + "".join(pieces) for first_chunk, pieces in zip(first_chunks, answers)] == [text, text]

    # A node that hangs still takes connections.
    os.kill(new.pid, signal.SIGSTOP)
    assert new.passes("startupProbe") and not new.passes("livenessProbe", 0.5)
    os.kill(new.pid, signal.SIGCONT)

    check_external_join(machines, kubelet)
    if shutil.which("prometheus"):
        check_prometheus(machines, kubelet)

    # Without its volume, the first leader must not create a second cluster.
    kubelet.delete(first)
    shutil.rmtree(first.sandbox.volume)
    assert "lost the authority" in kubelet.create("dsdp-leader", first.name).terminal.wait_for_exit(1)


def check_external_join(machines: Machines, kubelet: Kubelet) -> None:
    """The guide's laptop joins and drafts, with nginx in the place of an ingress controller."""
    (rule,) = of_kind("Ingress")["dsdp"]["rules"]
    (path,) = rule["http"]["paths"]
    backend = path["backend"]["service"]
    (leader,) = kubelet.endpoints(backend["name"])
    (port,) = (port["port"] for port in SERVICES[backend["name"]]["ports"] if port["name"] == backend["port"]["name"])
    cert, key = certificate(machines.folder, f"DNS:{rule['host']}")
    (config := machines.folder / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid {machines.folder}/nginx.pid; events {{}}
        http {{ access_log off; server {{
            listen 443 ssl; ssl_certificate {cert}; ssl_certificate_key {key};
            location = {path["path"]} {{
                proxy_pass http://{leader.ip}:{port}; proxy_http_version 1.1;
                proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
        }} }} }}""")
    kubelet.run(HOST, "nginx", "-e", "stderr", "-c", str(config))
    kubelet.outside[rule["host"]] = machines.lan.ip(HOST)
    kubelet.publish()

    line = next(line for line in GUIDE.splitlines() if line.startswith("DSDP_TOKEN="))
    line = line.replace("=TOKEN dsdp", f"={run_guide_steps(kubelet, LAPTOP_TOKEN).strip()} {shlex.join(DSDP)}")
    line = line.replace("smollm2-1.7b", TARGET).replace("smollm2:q4", drafter(2))
    own = (f"DSDP_HOME={machines.folder}/laptop", f"SSL_CERT_FILE={cert}")
    kubelet.run("laptop", "env", "-i", f"PYTHONPATH={ROOT}", *own, *shlex.split(line)).wait_for_output(
        r"linked .*leader"
    )
    with inside(machines.lan.namespace("laptop")):
        body = {"prompt": "Once", "max_tokens": 20}
        answer = httpx.post("http://127.0.0.1:7180/v1/completions", json=body, timeout=HANG_TIMEOUT_S, trust_env=False)
    assert answer.status_code == 200 and answer.json()["usage"]["completion_tokens"] == 20, answer.text


def check_prometheus(machines: Machines, kubelet: Kubelet) -> None:
    """Check that Prometheus finds all leaders and answers the autoscaling adapter's queries."""
    config = (FOLDER / "metrics" / "prometheus.yaml").read_text("utf-8")
    config = config.replace("/etc/dsdp", str(kubelet.secrets / "dsdp-api-key")).replace("15s", "1s")
    (file := machines.folder / "prometheus.yaml").write_text(config)
    kubelet.run(
        HOST, "prometheus", f"--config.file={file}", f"--storage.tsdb.path={machines.folder}/tsdb"
    ).wait_for_output("ready")

    def ask(query: str) -> list[Any]:
        answer = httpx.get("http://127.0.0.1:9090/api/v1/query", params={"query": query}, trust_env=False)
        return answer.json()["data"]["result"]

    (rule,) = read(FOLDER / "metrics" / "adapter.yaml")[0]["externalRules"]
    until(lambda: len(ask(rule["seriesQuery"])) == 6, "two metrics of three leaders")
    for scaler in of_kind("HorizontalPodAutoscaler").values():
        name = scaler["metrics"][0]["external"]["metric"]["name"]
        assert len(ask(rule["metricsQuery"].replace("<<.Series>>", name))) == 1
