"""A malformed response to `start` or `stop` fails the implementation under test, without breaking the suite."""

import sys

import pytest

from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.reach._responses import outcomes_of, parse_start_response
from conformance.runner import Options, Runner
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Failed, Verdict

# Describes itself correctly to the exec adapter, and answers all other requests with the JSON in its argument.
FAKE_IMPLEMENTATION = """
import json, sys
roles = ["client", "leader", "drafter", "verifier", "voter"]
for line in sys.stdin:
    request = json.loads(line)
    about = {"door": 1, "spec": 1, "roles": roles, "supports": ["start"]}
    answer = about if request["verb"] == "describe" else json.loads(sys.argv[1])
    print(json.dumps({"id": request["id"], "ok": answer}), flush=True)
"""


@pytest.mark.parametrize("answer", ["{}", '{"node": "a", "address": "no port"}'])
@pytest.mark.parametrize("name", ["voter/promise", "chaos/verifier-killed"])
def test_a_malformed_start_fails_the_case(name, answer):
    with ExecAdapter([sys.executable, "-c", FAKE_IMPLEMENTATION, answer]) as adapter:
        (result,) = Runner(adapter, Options(seed=1)).run([load()[name]])
    assert result.outcome.verdict is Verdict.FAIL, result.outcome
    assert result.outcome.findings[0].clause == ADAPTER_VIOLATION and "gave no address" in result.outcome.reason


@pytest.mark.parametrize("change", [{"node": None}, {"node": 7}, {"address": 7}, {"address": "127.0.0.1:²"}])
def test_start_needs_a_name_and_an_address(change):
    good = {"node": "a", "address": "127.0.0.1:7"}
    assert parse_start_response(good, "a voter") == ("a", ("127.0.0.1", 7))
    with pytest.raises(Failed, match="start of a voter"):
        parse_start_response(good | change, "a voter")


@pytest.mark.parametrize("sessions", [None, {}, [7], [{"tokens": 7}], [{"session": []}]])
def test_stop_needs_a_list_of_outcomes(sessions):
    good = [{"session": "00", "tokens": [4]}, {}]
    assert outcomes_of({"sessions": good}) == good
    with pytest.raises(Failed, match="stop of a client"):
        outcomes_of({"sessions": sessions})
