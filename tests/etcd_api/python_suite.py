"""Runs another project's tests with pytest, in the environment of the Python judges."""

from __future__ import annotations

import os
import subprocess
from xml.etree import ElementTree

import pytest

from tests.etcd_api import expected, tools
from tests.etcd_api.trial import Trial
from tests.support.waiting import HANG_S


def run_suite(trial: Trial, *arguments: str) -> None:
    chosen = " and ".join(f"not {test}" for test in expected.LEFT_OUT.get(trial.judge, ()))
    command = [
        tools.PYTHON,
        "-m",
        "pytest",
        "-v",
        f"--timeout={HANG_S}",
        "--junitxml=junit.xml",
        "-k",
        chosen,
    ]
    # Otherwise pytest would find raftstate's settings in a folder above.
    command += ["-c", os.devnull, "--rootdir=.", "--confcutdir=."]
    with open("pytest.log", "wb") as log:
        code = subprocess.call([*command, *arguments], stdout=log, stderr=log)
    assert code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), f"pytest's exit code is {code}"
    for case in ElementTree.parse("junit.xml").iter("testcase"):
        faults = [each for each in case if each.tag in ("failure", "error", "skipped")]
        if faults:
            outcome = "skipped" if faults[0].tag == "skipped" else "failed"
            trial.report(case.attrib["name"], outcome, faults[0].get("message", ""))
        else:
            trial.report(case.attrib["name"], "passed")
