"""The suite without a clone: the wheel, and the CI action."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import zipfile

import pytest
import yaml

from conformance import spec_files
from tests.suite.nodejs_example import needs_node
from tests.support.printed_commands import ROOT

ACTION = ".github/actions/conformance"


@pytest.fixture
def source(tmp_path):
    """A copy of the checkout, because a build writes into it."""
    for name in subprocess.check_output(["git", "ls-files", ":!tests", ":!*.safetensors"], cwd=ROOT).split():
        (copy := tmp_path / "source" / name.decode()).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name.decode(), copy)
    return tmp_path / "source"


def test_the_wheel_has_the_suite_and_the_specification_with_working_links(source, tmp_path):
    wanted = {path.relative_to(source) for path in source.glob("conformance/**/[!.]*") if path.is_file()}
    wanted |= {"conformance" / path.relative_to(source) for path in source.glob("spec/**/*.*")}
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=source, check=True, capture_output=True)
    zipfile.ZipFile(next(source.glob("dist/*.whl"))).extractall(installed := tmp_path / "installed")
    assert [path for path in wanted if not (installed / path).is_file()] == []

    links = [
        (page, target)
        for page in installed.glob("conformance/**/*.md")
        for target in re.findall(r"\]\((?!\w+:)([^)#\s]+\.\w+)[#)]", page.read_text("utf-8"))
    ]
    assert len(links) > 500 and [link for link in links if not (link[0].parent / link[1]).exists()] == []
    text = subprocess.check_output([sys.executable, "-SEXutf8", "-m", "conformance.spec_files"], cwd=installed).decode()
    without_targets = re.compile(r"\]\([^)]*\)")
    assert without_targets.sub("", text) == without_targets.sub("", spec_files.whole())


def test_the_action_installs_what_the_guide_lists():
    steps = yaml.safe_load((ROOT / ACTION / "action.yml").read_text("utf-8"))["runs"]["steps"]
    assert steps[0]["run"].splitlines()[2] in (ROOT / "conformance/IMPLEMENTERS.md").read_text("utf-8").splitlines()


@pytest.mark.slow
@needs_node
def test_the_steps_of_the_action_pass_a_drafter_and_fail_a_missing_role(source, tmp_path):
    action = yaml.safe_load((source / ACTION / "action.yml").read_text("utf-8"))
    adapter = shlex.join(["node", str(source / "conformance/examples/node/main.mjs"), "--minimal", "drafter"])
    runner = os.environ | {"RUNNER_TEMP": str(tmp_path), "GITHUB_ACTION_PATH": str(source / ACTION), "PYTHONPATH": ""}

    def run(step, **inputs):
        inputs = {name: each.get("default") for name, each in action["inputs"].items()} | inputs
        env = {name: inputs[re.fullmatch(r"\${{ inputs\.(\w+) }}", x)[1]] for name, x in step.get("env", {}).items()}
        return subprocess.run(["bash", "-eo", "pipefail", "-c", step["run"]], cwd=tmp_path, env=runner | env).returncode

    install, test = action["runs"]["steps"]
    assert run(install) == 0
    assert run(test, adapter=adapter, arguments="--role drafter --case prefix --case 'drafter/attached-*'") == 0
    assert "attached-first" in (tmp_path / "dsdp-reports/junit.xml").read_text("utf-8")
    assert run(test, adapter=adapter, arguments="--role voter --case 'voter/*'") != 0
