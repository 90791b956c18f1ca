"""A node's job trace, and the costs that `dsdp profile` derives from it."""

import dataclasses
import time

import pytest
import trio

from dsdplab.profile.document import ProfileError
from dsdplab.profile.overhead import LEAST, SESSIONS, Served, Span, drafter_costs, verifier_costs
from dsdproto.registry import Role
from dsdproto.roles.work import DraftDone, DraftWork, ExpandItem, VerifyDone, VerifyWork
from reference_nodes.runtime.job_trace import AT_ONCE as LINES_PER_WRITE
from reference_nodes.runtime.job_trace import Job, JobTrace, TraceError, read_jobs

EXPAND = ExpandItem("s", (1, 2, 3), (7,), (0,), (0, 1), None, 2)


class Model:
    """A mock model that uses a given amount of thread CPU time while messages arrive."""

    def __init__(self, inline=False):
        self.inline, self.messages = inline, 0

    def run(self, work):
        self.messages += 2
        return DraftDone((), 0.0) if isinstance(work, DraftWork) else VerifyDone((), 4, 0, 0.0)


@pytest.mark.parametrize("inline", [False, True])
def test_trace_records_the_job_and_concurrent_events(tmp_path, inline):
    model, path = Model(inline), tmp_path / "jobs.jsonl"
    trace = JobTrace(path, lambda: model.messages)
    traced = trace.wrap(Role.DRAFTER, model)
    assert traced.inline == inline
    traced.run(DraftWork((EXPAND, EXPAND), ()))
    model.messages += 5
    traced.run(VerifyWork((), None, ()))
    trace.close()
    first, second = read_jobs(path)
    assert (first.role, first.rows, first.sessions, first.context, first.prefill) == ("drafter", 4, 2, 6, False)
    assert (first.messages_before, first.messages, second.messages_before, second.messages) == (0, 2, 5, 2)
    assert first.begin <= first.end <= second.begin <= second.end
    assert second.rows == second.sessions == 0


def test_loop_time_is_separate_from_job_time(tmp_path):
    model = Model()
    trace = JobTrace(tmp_path / "jobs.jsonl", lambda: 0)
    traced = trace.wrap(Role.DRAFTER, model)

    async def main():
        await trio.to_thread.run_sync(traced.run, DraftWork((EXPAND,), ()))

    def compute(work, run=model.run):
        # Let the event loop do its work first. The job's own work must not count as loop time.
        trio.from_thread.run_sync(spend)
        spend()
        return run(work)

    def spend():
        begin = time.thread_time()
        while time.thread_time() < begin + 0.02:
            continue

    model.run = compute
    trio.run(main)
    trace.close()
    (found,) = read_jobs(tmp_path / "jobs.jsonl")
    if hasattr(time, "pthread_getcpuclockid"):
        assert 0.02 <= found.loop_s < found.end - found.begin - 0.019


def test_lines_are_written_in_batches_and_flushed_on_close(tmp_path):
    path = tmp_path / "jobs.jsonl"
    trace = JobTrace(path, lambda: 0)
    traced = trace.wrap(Role.DRAFTER, Model())
    for _ in range(LINES_PER_WRITE + 1):
        traced.run(DraftWork((EXPAND,), ()))
    assert len(read_jobs(path)) == LINES_PER_WRITE
    trace.close()
    assert len(read_jobs(path)) == LINES_PER_WRITE + 1
    traced.run(DraftWork((EXPAND,), ()))  # a thread that was still at work
    assert len(read_jobs(path)) == LINES_PER_WRITE + 1


def test_a_trace_that_cannot_be_written_or_read_is_refused(tmp_path):
    with pytest.raises(TraceError, match=r"cannot write the job trace .*nowhere"):
        JobTrace(tmp_path / "nowhere" / "jobs.jsonl", lambda: 0)
    (tmp_path / "bad.jsonl").write_text('{"role": "verifier"}\n')
    for name in ("bad.jsonl", "none.jsonl"):
        with pytest.raises(TraceError, match=f"cannot read a job trace from .*{name}"):
            read_jobs(tmp_path / name)


# ---------------------------------------------------------------- costs of a node


def make_jobs(role, count, duration, gap, at=0.0, sessions=1, before=(), **fields):
    """Return ``count`` consecutive jobs. ``before`` holds the indexes of those preceded by a message."""
    jobs = []
    for number in range(count):
        jobs.append(
            Job(
                role,
                at,
                at + duration,
                sessions,
                sessions,
                64,
                False,
                int(number in before),
                **({"messages": 0, "loop_s": 0.0} | fields),
            )
        )
        at += duration + gap + (1.0 if number + 1 in before else 0.0)
    return jobs


SERVED = Served(Span(0.0, 100.0), Span(100.0, 200.0), Span(200.0, 300.0), Span(300.0, 400.0), 0.0, 0)


def test_verifier_costs_per_step_session_and_message():
    jobs = make_jobs("verifier", 20, 0.02, 0.001, loop_s=0.0002)
    jobs += make_jobs("verifier", 20, 0.06, 0.0025, at=100.0, sessions=SESSIONS, loop_s=0.0002)
    # Three messages a step, half a millisecond each, besides what the loop does in any case.
    jobs += make_jobs("verifier", 20, 0.03, 0.009, at=200.0, messages=3, loop_s=0.0017)
    found = verifier_costs([*jobs, *make_jobs("drafter", 40, 0.01, 0.5, at=200.0)], SERVED)
    assert found == {"verify_overhead_s": 0.0007, "verify_session_s": 0.0005, "verify_message_s": 0.0005}


@pytest.mark.parametrize(
    ("gap", "overhead", "session"),
    [(0.0007, 0.0010, 0.0), (0.0037, 0.0001, 0.0009), (0.0076, 0.0, 0.0019)],
    ids=["batch faster than one session", "typical batch cost", "batch slower than separate sessions"],
)
def test_verifier_step_costs_are_never_negative(gap, overhead, session):
    jobs = make_jobs("verifier", 20, 0.02, 0.001)
    jobs += make_jobs("verifier", 20, 0.06, gap, at=100.0, sessions=SESSIONS)
    found = verifier_costs(jobs, SERVED)
    assert (found["verify_overhead_s"], found["verify_session_s"]) == (overhead, session)


def test_waiting_for_messages_is_not_drafter_overhead():
    quiet = make_jobs("drafter", 20, 0.006, 0.0009, at=200.0, before=(5, 9), loop_s=0.0001)
    busy = make_jobs("drafter", 20, 0.006, 0.0009, at=240.0, messages=2, loop_s=0.0009)
    # Loop time spent on a message during a job is attributed to the message, not the step.
    assert drafter_costs(quiet + busy, SERVED) == {"draft_overhead_s": 0.001, "draft_message_s": 0.0004}


def test_contended_drafter_is_timed_by_its_least_delayed_jobs():
    jobs = make_jobs("drafter", LEAST + 1, 0.006, 0.0004, at=200.0)
    jobs += make_jobs("drafter", 80, 0.006, 0.3, at=201.0)
    jobs = [dataclasses.replace(job, messages_before=1) for job in jobs]
    assert drafter_costs(jobs, SERVED)["draft_overhead_s"] == 0.0004


def test_too_few_jobs_give_no_estimate():
    few = make_jobs("verifier", LEAST - 1, 0.02, 0.001)
    with pytest.raises(ProfileError, match=f"{LEAST - 2} verifications were measured, {LEAST} are needed"):
        verifier_costs(few, SERVED)
    with pytest.raises(ProfileError, match="0 expansions"):
        drafter_costs(few, SERVED)
