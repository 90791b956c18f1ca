"""The disk tier saves a prefill, and no fault of it costs more than one (spec/disk.md)."""

import errno
import os
import random
import shutil

import pytest

from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from dsdproto.effects import Received
from dsdproto.roles.verifier._prefix_cache.disk import LATE_S
from dsdproto.state._disk import DiskWork, Item, Write
from dsdproto.state.names import block_names
from dsdproto.wire.messages import Error, Release
from reference_nodes.disk_cache import files
from reference_nodes.disk_cache.usage import HALF_LIFE_S
from tests.support.cache_tiers import DOMAIN, Machine, Network

PROMPT = [at * 7 % 61 for at in range(1300)]
STORED = 1280
FILE_BYTES = 4096 + files.OVERHEAD_BYTES


@pytest.fixture
def boot(tmp_path):
    network = Network()

    def boot(name="one", **options):
        return Machine(network, tmp_path / name, load_target(locate("tm-1:v=64,s=7")), **options)

    return boot


@pytest.mark.parametrize("window", [3, 1000])
def test_prefix_outlasts_a_restart_and_serves_a_peer(boot, window):
    cold = boot(window=window).ask(PROMPT)
    restarted, other = boot(window=window), boot("two", window=window)
    fetched = other.ask(PROMPT, source=restarted)
    read = restarted.ask(PROMPT)
    assert (cold.cached, read.cached) == (None, STORED)
    assert fetched.cached > 0.9 * STORED
    assert cold.digest == read.digest == fetched.digest
    assert restarted.largest_import == other.largest_import == min(window, 20)
    assert not other.verifier.exchange.links


def test_disk_reads_ahead_while_the_model_imports(boot):
    boot().ask(PROMPT[:1281])
    machine = boot(window=2)
    machine.disk_s = machine.position_s = 1
    began = machine.network.now
    key = machine.start(PROMPT[:1281])
    machine.network.run_until(lambda: key in machine.verdicts)
    assert round(machine.network.now - began) == 12  # Simulated: the first read, ten imports and one pass.


def test_tiers_add_up(boot):
    holder = boot("two")
    holder.ask(PROMPT)
    boot().ask(PROMPT[:650])
    machine = boot()
    machine.ask(PROMPT[:200], disk=0)
    assert machine.ask(PROMPT, source=holder).cached == STORED - 8
    assert machine.store.stats.hit_tokens == 640 - 192
    assert holder.verifier.exchange.counters.given == 10 * 4096


@pytest.mark.parametrize("fields", [{"disk": None}, {"disk": 0}, {"domain": None}])
def test_nothing_is_stored_without_consent(boot, tmp_path, fields):
    boot().ask(PROMPT, **fields)
    assert not [*(tmp_path / "one").iterdir()]


@pytest.mark.parametrize(("position_s", "length"), [(0.0005, 1300), (1.0, 200)])
def test_cheap_and_short_prefixes_are_not_stored(boot, position_s, length):
    machine = boot()
    machine.position_s = position_s
    machine.ask(PROMPT[:length])
    assert machine.files == []


def test_domains_share_no_block(boot):
    holder = boot()
    holder.ask(PROMPT)
    other = DOMAIN[:-1] + b"e"
    assert boot("two").ask(PROMPT, source=holder, domain=other).cached is None
    assert holder.ask(PROMPT, domain=other).cached is None
    assert len({path.read_bytes()[12:44] for path in holder.files}) == 40


def test_files_reveal_neither_state_nor_names(boot):
    machine = boot()
    blocks = []
    machine.ask(PROMPT, lambda key: blocks.append(machine.backend.export(key, PROMPT, 0)))
    stored = b"".join(bytes.fromhex(path.stem) + path.read_bytes() for path in machine.files)
    assert len(stored) == 20 * (16 + FILE_BYTES)
    for secret in (*blocks, DOMAIN, *block_names(machine.verifier.config.state, DOMAIN, PROMPT)):
        assert secret[:8] not in stored and secret[-8:] not in stored


def test_interrupted_prefill_continues(boot):
    machine = boot()
    key = machine.start(PROMPT)
    machine.network.run_until(lambda: machine.verifier.sessions[key].cached > 800)
    assert boot().ask(PROMPT).cached >= 800 - 2 * 64


def flip_a_bit(path, _):
    data = bytearray(path.read_bytes())
    data[100] ^= 1
    path.write_bytes(data)


DAMAGE = {
    "bit": flip_a_bit,
    "zeros": lambda path, _: path.write_bytes(bytes(FILE_BYTES)),
    "short": lambda path, _: path.write_bytes(b"x"),
    "foreign": lambda path, other: shutil.copy(other, path),
    "pipe": lambda path, _: path.unlink() or os.mkfifo(path),
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_damaged_files_cost_one_prefill(boot, kind):
    machine = boot()
    cold = machine.ask(PROMPT)
    first, *later = machine.files
    for path in later[4:]:
        expires = path.stat().st_mtime
        DAMAGE[kind](path, first)
        os.utime(path, (expires, expires))
    damaged = boot().ask(PROMPT)
    assert (damaged.digest, damaged.cached) == (cold.digest, 5 * 64)
    assert boot().ask(PROMPT).cached == STORED


@pytest.mark.parametrize("window", [3, 1000])
def test_authentic_but_wrong_state_is_replaced(boot, window):
    machine = boot(window=window)
    form = machine.verifier.config.state
    for name in block_names(form, DOMAIN, PROMPT):
        assert machine.store.run(DiskWork("m", form, Write(Item(name), bytes(4096), 600)))
    verdict = machine.ask(PROMPT)
    assert (verdict.digest, verdict.cached) == (boot("two").ask(PROMPT).digest, None)
    assert boot().ask(PROMPT).cached == STORED


def test_failed_write_leaves_no_file_and_is_retried(boot, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "full")

    machine = boot()
    with monkeypatch.context() as patch:
        patch.setattr(files, "replace", full)
        machine.ask(PROMPT)
    assert machine.store.stats.error == "full"
    assert not [*files.node_entries(machine.store.root)]
    machine.ask(PROMPT)
    assert (machine.store.stats.error, len(machine.files)) == (None, 20)


def test_hung_disk_delays_one_response_briefly(boot):
    def seconds(machine, prompt):
        began = machine.network.now
        machine.ask(prompt)
        return machine.network.now - began

    healthy, hung = boot(), boot("two")
    hung.disk_s = 10**7
    assert seconds(hung, PROMPT) - seconds(healthy, PROMPT) == pytest.approx(LATE_S, abs=0.1)
    assert seconds(hung, PROMPT[1:]) <= seconds(healthy, PROMPT[1:])
    assert not hung.verifier.tiers._saves and not hung.verifier.tiers._lookups
    assert boot("three").ask(PROMPT, source=hung).cached > 0.9 * STORED


def test_late_read_is_still_used(boot):
    boot().ask(PROMPT)
    slow = boot()
    slow.disk_s = 10
    assert 0.8 * STORED < slow.ask(PROMPT).cached < STORED


@pytest.mark.parametrize(("asked", "cap", "expected"), [(None, 86400, 600), (3600, 86400, 3600), (3600, 900, 900)])
def test_files_expire_after_their_last_use(boot, asked, cap, expected):
    machine = boot(max_retention_s=cap)
    for _ in range(2):
        machine.ask(PROMPT, retention_s=asked)
        machine.network.run_for(expected - 5)
        machine.store.sweep()
        assert len(machine.files) == 20
    machine.network.run_for(10)
    assert boot("two").ask(PROMPT, source=machine).cached is None
    machine.store.sweep()
    assert (machine.files, machine.store.stats.bytes) == ([], 0)


def test_small_disk_keeps_the_start_of_the_latest_prefix(boot):
    for prompt in (PROMPT, PROMPT[1:]):
        boot(max_bytes=8 * FILE_BYTES).ask(prompt)
        machine = boot(max_bytes=8 * FILE_BYTES)
        assert machine.ask(prompt).cached == 8 * 64
        assert len(machine.files) == 8
        machine.network.run_for(2 * HALF_LIFE_S)


def test_reused_prefix_outlasts_one_off_prompts_until_another_is_used_more(boot):
    machine = boot(max_bytes=24 * FILE_BYTES)
    for prompt in (*[PROMPT] * 4, PROMPT[1:700], PROMPT[2:700], PROMPT[3:]):
        machine.ask(prompt)
    machine = boot(max_bytes=24 * FILE_BYTES)
    assert machine.ask(PROMPT).cached == STORED
    for _ in range(6):
        machine.ask(PROMPT[4:])
    assert (boot().ask(PROMPT[4:]).cached, boot().ask(PROMPT).cached) == (STORED, 4 * 64)


@pytest.mark.parametrize("question", [3, 200])
@pytest.mark.parametrize(("system", "cached"), [(640, 640), (647, 640), (648, 648), (703, 703)])
def test_partial_block_of_a_system_prompt_outlasts_a_restart(boot, system, cached, question):
    first, second = (PROMPT[:system] + [token] * question for token in (62, 63))
    boot().ask(first, branches=(system,))
    verdict = boot().ask(second, branches=(system,))
    assert (verdict.cached, verdict.digest) == (cached, boot("two").ask(second).digest)
    second[system - 1] = 62
    assert boot().ask(second, branches=(system,)).cached == (system - 1) // 64 * 64


@pytest.mark.parametrize("seconds", [0, 20, 60, 100])
def test_clear_during_a_session_leaves_only_other_clients_state(boot, seconds):
    machine, mine = boot(), b"m" * 32
    machine.ask(PROMPT[1:], client=b"o" * 32)
    others = machine.files
    machine.disk_s = 5  # Writes queue up.
    key = machine.start(PROMPT, client=mine)
    machine.network.run_for(seconds)
    machine.verifier.tiers.clear([mine], machine.verifier.sessions)
    machine.store.clear([mine])
    machine.network.run_until(lambda: key in machine.verdicts)
    machine.handle(Received(*key, Release()))
    machine.network.run_for(200)
    assert machine.files == others
    assert machine.ask(PROMPT[1:], disk=0).cached > STORED


@pytest.mark.parametrize("seed", range(8))
def test_overlapping_sessions_get_cold_results_and_leave_nothing(boot, seed):
    rng = random.Random(seed)
    reference = boot("reference")
    for _ in range(3):
        pair = [boot(name, window=3, positions=2000, max_waiting=9, max_bytes=30 * FILE_BYTES) for name in "ab"]
        sessions = []
        for _ in range(6):
            machine, source = rng.sample(pair, 2)
            machine.disk_s = rng.choice([0.001, 0.001, 0.5, 5, 50])
            prompt = PROMPT[: rng.randrange(700)] + [rng.randrange(3)] * rng.randrange(1, 200)
            key = machine.start(prompt, source)
            machine.network.run_for(rng.choice([0, 0.002, 1, 20]))
            if rng.random() < 0.3:
                machine.handle(Received(*key, rng.choice([Release(), Error(code=0, clause="", text="")])))
            else:
                sessions.append((machine, key, prompt))
        for machine, key, prompt in sessions:
            machine.network.run_until(lambda machine=machine, key=key: key in machine.verdicts)
            machine.handle(Received(*key, Release()))
            assert machine.verdicts[key].digest == reference.ask(prompt, domain=None).digest
        reference.network.run_for(3000)
        for machine in pair:
            tiers = machine.verifier.tiers
            assert not (tiers._lookups or tiers._saves or tiers.peers._downloads or tiers.peers.holder.transfers)
            assert len(machine.files) <= 30
