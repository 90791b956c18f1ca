"""Three ``dsdp up`` processes through two years of HTTP-only use. libfaketime moves their wall clock."""

import subprocess
from datetime import timedelta

import pytest

from reference_nodes.trust.certificates import utc_now
from reference_nodes.trust.home import local_identities
from tests.nodes.control.up_processes import machine as machine
from tests.nodes.control.up_processes import until
from tests.support.faketime import needs_faketime, use_faketime
from tests.support.live_nodes import TARGET


@pytest.mark.slow
@needs_faketime
def test_commands_work_after_two_years_of_http_only_use(machine, tmp_path, monkeypatch):
    def set_day(clock, day):
        (tmp_path / "next").write_text(f"+{day}d\n")
        (tmp_path / "next").replace(tmp_path / clock)

    def serve_on(day, running):
        now = utc_now() + timedelta(day)
        for each in running:
            # Processes cache their clock. If the issuer's moved last, it would renew with the old date.
            set_day("issuer-clock" if each is first else "clock", day)
            until(lambda each=each: not any(one.expires_soon(now) for one in local_identities(each.home)))
            assert until(each.answer) == expected

    def run(where, *words):
        subprocess.run(**where.command(*words), stdin=subprocess.DEVNULL, timeout=120, check=True)

    set_day("issuer-clock", 0)
    set_day("clock", 0)
    use_faketime(monkeypatch, tmp_path / "issuer-clock")
    monkeypatch.setenv("FAKETIME_CACHE_DURATION", "1")
    first = machine("--model", TARGET, "--draft-model", "ngram").start()
    monkeypatch.setenv("FAKETIME_TIMESTAMP_FILE", str(tmp_path / "clock"))
    second = machine().start()
    laptop = machine().start()
    machines = [first, second, laptop]
    expected = until(first.answer)
    serve_on(340, machines)
    run(laptop, "stop")  # It is off when its certificates expire, on day 705.
    laptop.process.wait()
    serve_on(680, [first, second])
    serve_on(731, [first, second])
    laptop.start()
    serve_on(731, machines)
    for each in machines:
        for command in ("status --check --no-mdns", "run hi -n 4 --no-mdns", "ps --no-mdns", "url"):
            run(each, *command.split())
    for command in ("doctor", "renew", "revoke --no-mdns", "token --fleet 1"):
        run(first, *command.split())
    run(first, "backup", str(tmp_path / "backup"))
    run(second, "drain")
    second.process.wait()
    run(second, "leave", "--no-mdns")
