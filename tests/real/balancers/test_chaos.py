"""The chaos suite judges the history of clients that know only a balancer.

A busy machine makes a run inconclusive, so `make test-all PART=real` runs these alone.
"""

import pytest

from chaos.__main__ import main
from cluster.balancer import KINDS
from tests.real.balancers.support import need


@pytest.mark.prove
@pytest.mark.processes
@pytest.mark.parametrize("kind", KINDS)
def test_no_brain_is_split(tmp_path, kind):
    need(kind)
    assert (
        main(
            ["run", "split-brain", "--behind", kind, "--seconds", "8", "--seed", "1", "--out", str(tmp_path)]
        )
        == 0
    )
    assert f"--behind {kind}" in (tmp_path / "report.html").read_text()
