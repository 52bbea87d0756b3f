"""Senders and workers of a release and of this code, in any mix, on the same parked jobs."""

import asyncio
import subprocess

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from tests.compat import messages
from tests.compat.releases import NEWEST, UNBOUNDED, UNHELD, UNTIMED
from tests.compat.with_models import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module", params=[UNHELD, UNTIMED, UNBOUNDED, NEWEST])
def released(tmp_path_factory, request):
    commit = request.param
    try:
        env, path, python, *_ = released_command(tmp_path_factory.mktemp("released") / commit, commit)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    return [env, f"{path}:{ROOT}", python, "-P", "-c", "from tests.compat import messages; messages.main()"]


@pytest.mark.parametrize("sides", ["rnr", "rnn", "nnr", "nrn", "rrn"])
def test_a_message_in_time_wins_and_is_read_once(released, tmp_path, sides):
    url = f"sqlite:///{tmp_path}/state.db"
    for action, side in zip(("park", "send", "work"), sides, strict=True):
        if side == "r":
            subprocess.run([*released, url, action], check=True)
        else:
            asyncio.run(messages.act(url, action))
    with raftstate.connect(url) as store:
        results = {job.id: job.result(0) for job in store.queue(messages.order).jobs()}
    assert results == {id: [7, None] for id in messages.JOBS}
