from __future__ import annotations

import pytest

from tests.etcd_api.verdict import Result, Verdict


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
