"""Jobs that wait since an earlier release keep their order, labels, rounds and chats."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftstate
from tests.compat import lasting, with_typed
from tests.compat.releases import each_with
from tests.compat.stored import places
from tests.compat.stored_models import skip_without

pytestmark = [pytest.mark.parametrize("release", each_with("lasting.json")), places]


class Stored(NamedTuple):
    """A copy of a release's store. `effects` has only the steps since the upgrade."""

    store: raftstate.Client
    programs: lasting.Programs
    effects: Path
    recorded: dict[str, Any]


@pytest.fixture
def stored(release: Path, place: str, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Stored]:
    recorded = json.loads((release / "lasting.json").read_text())[place]
    server = request.getfixturevalue("postgres") if place == "postgres" else None
    with (
        with_typed.opened(release / "lasting.tar.xz", place, tmp_path, server) as (url, effects),
        raftstate.connect(url, timeout=60) as store,
    ):
        effects.write_text("")
        yield Stored(store, lasting.Programs(effects), effects, recorded)


def labelled(store: raftstate.Client, **labels: str) -> list[str]:
    return sorted(job.id for job in store.jobs(labels=labels))


def test_jobs_go_on_with_their_order_labels_and_rounds(stored: Stored) -> None:
    store, programs, effects, recorded = stored
    assert lasting.read(store, programs) == recorded
    assert (labelled(store, customer="ann"), labelled(store, month="may")) == (["loop", "race"], ["loop"])

    race = store.queue(programs.race).job("race")
    assert race.wake()
    lasting.work(store, programs.race)
    assert race.result(0) == [*lasting.ORDER]

    assert not lasting.bill(store, programs, "march")  # its id has outlived its round
    lasting.work(store, programs.bill)
    loop = lasting.read(store, programs)["jobs"]["loop"]
    assert loop["rounds"] == [[3, "charge may"], [4, "charge june"]]
    assert (labelled(store, month="may"), labelled(store, month="june")) == ([], ["loop"])
    assert effects.read_text().splitlines() == ["pay c", "charge june"]


@pytest.mark.gate
@pytest.mark.parametrize("package", lasting.FRAMEWORKS)
def test_an_agent_gets_its_approval_and_remembers_the_earlier_turn(stored: Stored, package: str) -> None:
    skip_without(package)
    store, programs, effects, recorded = stored
    job = store.queue(programs.reply).job(f"{package} pen")
    [[_, topic, _]] = recorded["jobs"][job.id]["waits"]
    assert job.send(topic, True)
    lasting.work(store, programs.reply)

    assert job.result(0) == "refunded cup, refunded pen"
    assert effects.read_text().splitlines() == ["refunded pen", "model has 2 prompts and 2 results"]
    texts = [each["content"] for each in lasting.read(store, programs)["chats"][package]]
    assert texts == ["cup", "refunded cup", "pen", "refunded cup, refunded pen"]
