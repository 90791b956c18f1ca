"""Run the commands of docs/guides/cloud-machine.md verbatim on two machines behind NAT, with the test model."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from traceback import format_exception

import pytest

from tests.lan.internet import Internet, open_internet
from tests.lan.lan import why_no_namespaces
from tests.lan.programs import needs, nginx_of_the_guide
from tests.lan.terminals import Streaming, Terminal
from tests.support import manual
from tests.support.live_nodes import TARGET, drafter
from tests.support.printed_commands import BLOCK
from tests.support.processes import DSDP

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]

MODEL = f"{TARGET}@40,2,2.5 --draft-model {drafter(3, 0.3)}"
"""Slow enough for drafts to arrive over a 40 ms link. The rented machine's drafter is worse than the laptop's, because
either of two equal drafters could be paused.
"""
LIMIT = "--max-tokens=256"  # The test model never ends a response.
OUTAGE_S = 60.0
TOKEN = r"dsdp (?:up|join) (dsdp-join-\S+)\n"


class Section:
    """A section of the guide."""

    def __init__(self, title: str) -> None:
        self.blocks = BLOCK.findall(manual.section("guides/cloud-machine.md", title))

    def line(self, machine: str, beginning: str) -> str:
        """Return this machine's only command that starts with ``beginning``."""
        printed = "".join(block for language, block in self.blocks if not language)
        (line,) = re.findall(rf"(?m)^(?:{machine}|both)\$ +({beginning}.*?)(?: +#.*)?$", printed)
        return str(line).replace("smollm2-1.7b", MODEL)

    def files(self, language: str) -> list[str]:
        return [block for its, block in self.blocks if its == language]


PORT, NGINX, VPN, RESTRICTED = map(Section, ("One forwarded port", "HTTPS only", "VPN", "Restrict the laptop"))
Setup = Callable[[Internet], tuple[Section, Terminal]]
"""A connection method: sets up the rented machine, and returns the laptop's guide section and the remote `dsdp up`."""


def forwarded_port(internet: Internet) -> tuple[Section, Terminal]:
    internet.forward("tcp", 7171)
    return PORT, internet.type("cloud", PORT.line("cloud", "dsdp up"))


def nginx(internet: Internet) -> tuple[Section, Terminal]:
    internet.forward("tcp", 443)
    line, cert = nginx_of_the_guide(internet.folder)
    internet.shell("cloud", line, {})
    internet.environment["laptop"]["SSL_CERT_FILE"] = str(cert)
    return NGINX, internet.type("cloud", NGINX.line("cloud", "dsdp up"))


def proxy(internet: Internet) -> tuple[Section, Terminal]:
    internet.block_outbound()
    (config := internet.folder / "tinyproxy.conf").write_text("Port 8888\nListen 192.168.1.1\nConnectPort 443\n")
    internet.shell("home", f"exec tinyproxy -d -c {config}", {})
    name, value = NGINX.line("laptop", "export").split()[1].split("=")
    internet.environment["laptop"][name] = value
    return nginx(internet)


def wireguard(internet: Internet) -> tuple[Section, Terminal]:
    internet.forward("udp", 51820)
    folders = {machine: internet.folder / f"wg-{machine}" for machine in ("cloud", "laptop")}

    def shell(machine: str, beginning: str) -> str:
        line = VPN.line(machine, beginning).removeprefix("sudo ")
        return internet.shell(
            machine, f"mkdir -p {folders[machine]} && cd {folders[machine]} && {line}", {}
        ).wait_for_exit()

    public = [shell(machine, "umask 077 && wg genkey").strip() for machine in folders]
    for (machine, folder), config, other in zip(folders.items(), VPN.files("ini"), reversed(public), strict=True):
        private = (folder / "private.key").read_text().strip()
        (folder / "wg0.conf").write_text(config.replace("PRIVATE", private).replace("PUBLIC", other))
        shell(machine, "sudo wg-quick")
    line = VPN.line("cloud", "dsdp up")
    unnamed = internet.type("cloud", line.removesuffix(" --interface wg0"))
    unnamed.wait_for_output(r"note: .*\(10\.8\.0\.1\).* dsdp up --interface wg0")
    unnamed.interrupt()
    return VPN, internet.type("cloud", line)


def join(internet: Internet, section: Section, token: str, cloud: Terminal) -> tuple[Terminal, str]:
    """Join from the laptop, and return its `dsdp up` terminal and node id."""
    laptop = internet.type("laptop", section.line("laptop", "dsdp up").replace("TOKEN", token))
    laptop.wait_for_output(r"linked .*leader")
    return laptop, cloud.wait_for_output(r"linked +\S+ \((\w+)\) .*drafter")


def ask(internet: Internet, question: str) -> tuple[str, dict[str, int]]:
    """Send a prompt from the laptop. Return the text and the number of tokens drafted by each node."""
    answer = json.loads(internet.type("laptop", f"{question} {LIMIT} --json").wait_for_exit())
    return answer["text"], {each["node"]: each["committed"] for each in answer["drafters"]}


def check_setup(setup: Setup, folder: Path) -> None:
    with open_internet(folder) as internet:
        internet.disable_laptop_target()
        section, cloud = setup(internet)
        laptop, node = join(internet, section, cloud.wait_for_output(TOKEN), cloud)
        assert cloud.wait_for_output(r"joined +\S+ from (?:ws://)?([\d.]+)") == (
            "10.8.0.2" if section is VPN else "203.0.113.77"
        )
        assert "WARNING" not in "".join(cloud.lines + laptop.lines)
        question = section.line("laptop", "dsdp run")
        text, drafted = ask(internet, question)
        assert drafted.get(node)
        assert ask(internet, f"{question} --drafters 0") == (text, {})

        assert ask_across_outage(internet, question, text) == text
        cloud.wait_for_output(rf"(?s)(linked +\S+ \({node}\).*){{2}}")
        assert ask(internet, f"{question} --temperature 1")[1].get(node)
        assert "Traceback" not in "".join(cloud.lines + laptop.lines)


def ask_across_outage(internet: Internet, question: str, text: str) -> str:
    notes = internet.folder / "notes"
    redirect = ["sh", "-c", 'exec "$@" 2> "$0"', str(notes)]
    command = [*internet.command("laptop"), *redirect, *DSDP, *shlex.split(question)[1:], LIMIT]
    request = internet.begun(Streaming(command, internet.environment["laptop"], question))
    request.wait_for_output(r"(\d+ ){10}")
    internet.lan.partition("home", "provider")
    time.sleep(OUTAGE_S)
    assert not request.over and len("".join(request.lines)) < len(text), f"ended early: {notes.read_text()}"
    internet.lan.heal()
    try:
        whole: str = request.wait_for_exit().strip()
    finally:
        print(stderr := notes.read_text())
    assert re.search("(?s)interrupted after .*the response resumed .*stalled .*, until the response resumed", stderr)
    return whole


@pytest.mark.alone
@needs("nginx", "openssl", "tinyproxy", "wg", "wg-quick", "wireguard-go")
def test_response_survives_a_dropped_link(tmp_path: Path) -> None:
    """The connection methods run concurrently, because they mostly wait."""
    setups = (forwarded_port, nginx, proxy, wireguard)
    with ThreadPoolExecutor(len(setups)) as pool:
        futures = {setup.__name__: pool.submit(check_setup, setup, tmp_path / setup.__name__) for setup in setups}
    failed = {name: error for name, each in futures.items() if (error := each.exception())}
    assert not failed, "\n".join(f"{name}: {''.join(format_exception(error))}" for name, error in failed.items())


def test_restricted_token_joins_as_a_drafter(tmp_path: Path) -> None:
    """This laptop has enough memory for the target, and would load it with any other token."""
    with open_internet(tmp_path) as internet:
        _, cloud = forwarded_port(internet)
        cloud.wait_for_output(TOKEN)
        offered = internet.type("cloud", RESTRICTED.line("cloud", "dsdp token"))
        laptop, node = join(internet, RESTRICTED, offered.wait_for_output(TOKEN), cloud)
        offered.wait_for_exit()
        assert laptop.wait_for_output(r"this machine +(.*?):") == "drafter"
        assert ask(internet, RESTRICTED.line("laptop", "dsdp run"))[1].get(node)
