"""Later commits read what every model of a release has stored, and go on with it."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftstate
from tests.compat import held, models, with_models
from tests.compat.lost import check_kept
from tests.compat.releases import FOLDER
from tests.compat.stored_models import forms, places, recorded, releases


@pytest.mark.gate
@releases
@forms
def test_every_model_reads_what_a_release_has_stored(release: Path, form: str, tmp_path: Path) -> None:
    with with_models.opened(release, form, "embedded", tmp_path) as url, raftstate.connect(url) as store:
        assert models.read(store) == recorded(release, f"{form} embedded")["read"]


@releases
@forms
def test_the_memories_of_a_release_are_found_and_stay_deleted(
    release: Path, form: str, tmp_path: Path
) -> None:
    with with_models.opened(release, form, "embedded", tmp_path) as url, raftstate.connect(url) as store:
        memory = store.memory("bob", embed=models.embed, hybrid=True)
        assert memory.search("a green drink")[0].text == "likes green tea"
        assert store.memory("bob", neighbors=True).search("timed")[0].text == "Tests time out on Mondays."
        memory.delete()
        fork = store.conversation("trip of bob").fork("another trip")
        assert memory.learn_from(fork, lambda _: ["is back"]) == []


@pytest.mark.slow
@releases
@forms
@places
def test_every_model_goes_on_with_what_a_release_has_stored(
    release: Path, form: str, place: str, tmp_path: Path
) -> None:
    before = recorded(release, f"{form} {place}")
    with (
        with_models.opened(release, form, place, tmp_path) as url,
        raftstate.connect(url, timeout=30) as store,
    ):
        assert models.read(store) == before["read"]
        assert models.go_on(store, forget=with_models.can_forget(form, place)) == before["gone on"]


@pytest.mark.slow
@releases
def test_the_commands_of_the_models_give_the_same_fields_and_codes(release: Path, tmp_path: Path) -> None:
    check_kept(release.name, recorded(release, "commands"), with_models.commands(release, tmp_path))


def test_upkeep_lists_the_conversations_that_have_no_index_row(tmp_path: Path) -> None:
    folder = held.unpack(FOLDER / "316fe7e" / "embedded.tar.xz", tmp_path)
    with raftstate.connect(f"embedded:{folder}", timeout=60) as store:
        messages = store.conversation("chat").messages()
        assert store.recent_conversations("ann") == []
        store.upkeep()
        listed = {each.name: each.updated_at for each in store.recent_conversations("ann")}
        assert listed.keys() == {"chat", "other chat"}
        assert listed["chat"] == messages[-1].created_at
        assert store.conversation("chat").messages() == messages
