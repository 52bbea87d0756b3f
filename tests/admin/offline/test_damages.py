"""A few seeds of the random damages; `damages` runs any number."""

from __future__ import annotations

import pytest

from tests.admin.offline import damages

pytestmark = [pytest.mark.gate, pytest.mark.in_clear]


@pytest.fixture(scope="module", params=damages.ENGINES)
def origin(request, tmp_path_factory):
    return damages.Origin(request.param, tmp_path_factory.mktemp("damages") / "origin")


@pytest.mark.parametrize("seed", range(4))
def test_random_damage_breaks_no_rule(origin, seed):
    assert damages.faults_in(damages.try_damage(origin, seed)) == []
