from __future__ import annotations

import pytest

from tests.etcd_api import expected
from tests.etcd_api.verdict import Result, Verdict
from tests.system.docs.pages import README


@pytest.mark.parametrize(
    ("results", "exit_code", "problems"),
    [
        ([Result("put", "passed"), Result("hash", "failed")], 0, []),
        ([Result("hash", "passed")], 0, []),
        ([Result("put", "failed", "timeout")], 0, ["put failed: timeout"]),
        ([Result("hash", "skipped", "no server")], 0, ["hash skipped: no server"]),
        ([Result("put", "passed"), Result("race", "skipped")], 0, []),
        ([Result("race", "failed", "lost")], 0, ["race failed: lost"]),
        ([Result("put", "passed")], 1, ["it crashed with exit code 1"]),
        ([], 0, ["it ran no test"]),
    ],
)
def test_a_judge_passes_only_if_it_ran_to_its_end_and_each_failure_is_listed(
    results: list[Result], exit_code: int, problems: list[str]
) -> None:
    verdict = Verdict(
        expected={"hash": "refused", "race skips": "slow"}, left_out={"quota": "needs a setting"}
    )
    for result in results:
        verdict.add(result)
    verdict.finish(exit_code)
    assert verdict.problems == problems


@pytest.mark.parametrize(("total", "problems"), [(2, []), (3, ["it has 2 tests, but expected.py says 3"])])
def test_a_judge_fails_if_its_number_of_tests_has_changed(total: int, problems: list[str]) -> None:
    verdict = Verdict(expected={}, left_out={"quota": "needs a setting"}, total=total)
    verdict.add(Result("put", "passed"))
    verdict.finish(0)
    assert verdict.problems == problems


def count_required(judge: str) -> int:
    """Return how many tests must pass for a judge to pass."""
    excused = {*expected.LEFT_OUT.get(judge, ()), *expected.ON_RAFTSTATE.get(judge, ())}
    return expected.TOTALS[judge] - len({name.removesuffix(" skips") for name in excused})


def test_the_readme_counts_only_the_tests_that_must_pass() -> None:
    text = " ".join(README.read_text("utf-8").split())
    totals = expected.TOTALS
    assert f"at least {count_required('go')} of {totals['go']} tests from etcd's own suite" in text
    assert f"{count_required('aetcd')} of aetcd's {totals['aetcd']}" in text
    assert f"all {totals['etcd3gw']} of etcd3gw" in text
    assert count_required("etcd3gw") == totals["etcd3gw"]
