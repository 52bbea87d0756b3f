"""Damage in a folder costs only what it hit, and `recover` names that."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import time
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest

from raftstate import Keyring, connect, where
from raftstate.admin.offline.check import check, examine
from raftstate.admin.offline.recover import look, recover
from raftstate.admin.offline.salvage.found import FoundState, read_entries
from raftstate.config.tomlfile import read_toml
from raftstate.errors import ClosedError, DataLossError, RaftstateError
from raftstate.models.queue.stored import adding
from raftstate.server.machine.new_cluster import REVISION_STEP
from raftstate.server.machine.rows import layout
from raftstate.server.machine.rows.hot_rows import META_KEY
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.state import start
from tests.admin.offline import damages
from tests.admin.offline.folders import (
    BLOCK,
    NO_LOSS,
    copied,
    cut_power,
    image,
    opened,
    rows_of,
    state_file,
    stopped,
    until_killed,
    wipe,
    without_log,
    zero_blocks,
)
from tests.compat import models
from tests.compat.with_models import keys_of
from tests.support.commands import Run
from tests.support.waiting import until

pytestmark = [pytest.mark.gate, pytest.mark.in_clear]
RECORD_OF_FIRST = b"mail\x00\x07record\x00\x07first"
SAMPLE = (0, 3, 6, 12, 15, 18)


def values_of(folder: Path) -> dict[bytes, bytes]:
    with opened(folder) as store:
        return {pair.key: pair.value for pair in store.scan()}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "node"


@pytest.mark.parametrize("walked_rows", [0, start.WALKED_ROWS_MAX])
def test_a_zeroed_block_raises_an_error_that_names_the_command(folder: Path, walked_rows: int) -> None:
    before = values_of(stopped(folder))
    zero_blocks(state_file(folder), b"value 100")
    with (
        patch.object(start, "WALKED_ROWS_MAX", walked_rows),
        pytest.raises(DataLossError, match="recover DIR --accept-loss"),
    ):
        opened(folder)
    assert recover(folder).losses[0] == NO_LOSS
    assert values_of(folder) == before


@pytest.mark.slow
def test_damage_of_the_log_that_is_found_after_the_start_ends_the_calls(folder: Path) -> None:
    with opened(folder) as store:
        store.put("large", b"x" * 3 * BLOCK)
        store.put("small", b"x")
    zero_blocks(folder / "data" / "log" / "data.mdb", b"large")

    def read_on() -> None:
        with opened(folder) as store:
            while store.get("small"):
                pass

    with pytest.raises((DataLossError, ClosedError), match="recover DIR --accept-loss"):
        read_on()


def test_an_opened_folder_keeps_its_damaged_log_while_the_state_may_need_it(folder: Path) -> None:
    before = values_of(stopped(folder))
    wipe(state_file(folder), b"value 50")
    wipe(folder / "data" / "log" / "data.mdb", b"value 100")
    with opened(folder) as store:
        until(lambda: any("state" in each for each in store.status()[0].alarms))
        time.sleep(0.2)  # for a cut of the log, which must not come
    recover(folder)
    assert values_of(folder) == before


def test_a_folder_with_a_whole_state_drops_the_damaged_part_of_its_log(folder: Path) -> None:
    before = values_of(stopped(folder))
    wipe(folder / "data" / "log" / "data.mdb", b"value 100")
    with opened(folder) as store:
        until(lambda: store.status()[0].first_log_index > 100)
    assert (check(folder).findings, values_of(folder)) == ([], before)


def test_the_preview_says_that_lost_writes_stop_jobs_and_not_that_they_are_kept(
    folder: Path, run: Run
) -> None:
    with until_killed(stopped(folder, 2)) as store:
        store.put("motto", b"the last write")
    wipe(folder / "data" / "log" / "data.mdb", b"the last write")
    told = run("recover", folder).out.decode()
    lost = re.search(r"entries (\d+) to (\d+) of the log, are lost", told)
    kept = re.search(r"to (\d+) may not have been committed", told)
    assert kept is None or int(kept[1]) < int(lost[1])
    assert "all jobs that wait or run will be dead" in told
    assert told.endswith("Nothing was changed. To go ahead, add --accept-loss.\n")


@pytest.mark.slow
def test_a_deleted_state_is_rebuilt_only_from_a_complete_log(folder: Path) -> None:
    before = values_of(stopped(folder, 5))
    shutil.rmtree(state_file(folder).parent)
    recover(folder)
    assert values_of(folder) == before
    shutil.rmtree(state_file(stopped(folder, 2)).parent)
    with pytest.raises(DataLossError, match="does not go back to its beginning"):
        recover(folder)


@pytest.mark.slow
def test_lost_things_are_named_and_the_others_go_on(folder: Path, run: Run) -> None:
    with without_log(folder) as store:
        for id in "789":
            store.queue("mail").add(f"letter-{id}", id=id, group="ann")
            store.conversation("chat").append({"role": "user", "content": f"letter-{id}"})
        store.put("motto", b"letter-7")
    wipe(state_file(folder), b"letter-7")
    with opened(folder) as store, pytest.raises(DataLossError, match="recover DIR --accept-loss"):
        store.get("motto")
    before, damaged = image(folder), state_file(folder).read_bytes()
    assert "job 7 of queue mail is damaged" in look(folder).losses
    assert image(folder) == before
    assert json.loads(run("recover", str(folder), "--accept-loss", "--json").out)["losses"][:3] == [
        "conversation chat has lost a part: message 1 is missing",
        "job 7 of queue mail is lost",
        "key 'motto' is lost",
    ]
    assert [file.read_bytes() for file in folder.glob("data/aside-*/state-*/data.mdb")] == [damaged]
    with opened(folder) as store:
        done: list[str] = []
        store.queue("mail").work(lambda job: done.append(job.data), until_empty=True)
        assert done == ["letter-8", "letter-9"]


@pytest.mark.parametrize("lost", [(0,), (1, 2, 3), (4,)])
def test_a_chat_goes_on_without_its_lost_messages(folder: Path, run: Run, lost: tuple[int, ...]) -> None:
    said = [{"role": "user", "content": f"{'hit' if at in lost else 'whole'} text {at}"} for at in range(5)]
    whole = [each for at, each in enumerate(said) if at not in lost]
    with without_log(folder) as store:
        for each in said:
            store.conversation("chat", owner="ann").append(each)
    wipe(state_file(folder), b"hit text")
    assert f"message {lost[0] + 1} is missing" in recover(folder).losses[0]
    exported = folder.with_name("export.jsonl")
    assert run("export", str(exported), "--url", f"embedded:{folder}").code == 0
    assert exported.read_text().count("whole text") == len(whole)
    with opened(folder) as store:
        chat = store.conversation("chat")
        for limit in (1, 2, 9):
            assert [each.content for each in chat.messages(limit=limit)] == whole[:limit]
            assert [each.content for each in chat.latest(limit)] == whole[-limit:]
        assert chat.context(10_000) == whole
        assert chat.append(said[0]).position == 6
        chat.erase()
        assert not [row.key for row in store.scan() if b"log" in row.key]


@pytest.mark.slow
def test_a_backup_gives_only_current_values(folder: Path, tmp_path: Path, run: Run) -> None:
    with opened(folder) as store:
        for key in ("same", "replaced", "deleted", "erased"):
            store.put(key, b"hit here" if key == "same" else b"old")
    assert run("backup", str(tmp_path / "backup"), "--url", f"embedded:{folder}").code == 0
    with opened(folder) as store:
        store.erase("erased")
        store.put("replaced", b"hit here")
        store.delete("deleted")
    shutil.rmtree(folder / "data" / "log")
    wipe(state_file(folder), b"hit here")
    done = run("recover", str(folder), "--accept-loss", "--backup", str(tmp_path / "backup"))
    assert b"key 'replaced' is lost" in done.out
    assert {key: value for key, value in values_of(folder).items() if key.isalpha()} == {b"same": b"hit here"}


@pytest.mark.slow
def test_the_backup_of_another_birth_gives_no_values(folder: Path, tmp_path: Path, run: Run) -> None:
    with opened(folder) as store:
        store.put("key", b"hit here")
        until(lambda: store.status()[0].birth)
    anew = tmp_path / "anew"
    anew.mkdir()
    shutil.copy(folder / "node.toml", anew)
    (anew / "new").touch()
    assert run("backup", tmp_path / "backup", "--url", f"embedded:{anew}").code == 0
    shutil.rmtree(folder / "data" / "log")
    wipe(state_file(folder), b"hit here")
    done = run("recover", folder, "--accept-loss", "--backup", tmp_path / "backup")
    assert (done.code, "another cluster with the same id" in " ".join(done.err.split())) == (1, True)


@pytest.mark.slow
def test_a_key_stays_deleted_when_all_traces_of_its_deletion_are_lost(folder: Path) -> None:
    with opened(stopped(folder, 3)) as store:
        store.delete("key1")
    shutil.rmtree(folder / "data" / "log")
    rows = [
        max(rows_of(folder, table).items())[1] for table in (Table.CHANGES, Table.MILESTONES, Table.INDEX)
    ]
    for row in rows:
        wipe(state_file(folder), row)
    recover(folder)
    assert values_of(folder) == {b"key0": b"value 0", b"key2": b"value 2"}


@pytest.mark.slow
def test_values_come_from_the_log_their_own_pages_and_their_checksums(folder: Path) -> None:
    with without_log(folder) as store:
        store.put("flipped", b"one bit")
        revision = store.put("large", b"x" * 10 * BLOCK).revision
    with opened(folder) as store:
        store.put("recent", b"hit here first")
        store.put("recent", b"hit here again")
    before, file = values_of(folder), state_file(folder)
    node = b"\x01\x00\x0c\x00" + layout.change_key(revision, 0)
    wipe(file, node)
    wipe(file, b"hit here")
    file.write_bytes(file.read_bytes().replace(b"one bit", b"one cit"))
    assert recover(folder).losses[0] == NO_LOSS
    assert values_of(folder) == before


def test_behind_a_lost_entry_only_erases_and_forgets_hold_and_are_named(folder: Path) -> None:
    with keys_of("encrypted"):
        with without_log(folder) as store:
            for name in ("ann", "bob", "eve"):
                store.put(name, b"secret", owner=name)
        with until_killed(folder) as store:
            store.put("lost entry", b"")
            store.forget("ann")
            store.delete("bob")
            store.erase("eve")
        cut_power(folder)
        wipe(folder / "data" / "log" / "data.mdb", b"lost entry")
        lost, forgotten, erased, *_ = recover(folder).losses
        assert lost.startswith("the last writes")
        assert forgotten.startswith("a forget among those writes is carried out")
        assert erased == "an erase among those writes is carried out: key 'eve' is gone"
        assert values_of(folder) == {b"bob": b"secret"}


@pytest.mark.slow
def test_no_write_is_replayed_under_the_revision_of_another(folder: Path) -> None:
    with without_log(folder) as store:
        store.put("kept", b"")
    with opened(folder) as store:
        store.put("gone", b"")
        store.delete("gone")
    lost = [rows_of(folder, Table.HOT)[META_KEY], max(rows_of(folder, Table.CHANGES).items())[1]]
    with until_killed(folder) as store:
        revisions = {value: store.put("b", value).revision for value in (b"old", b"new")}
    cut_power(folder)
    for row in lost:
        wipe(state_file(folder), row)
    losses = recover(folder).losses
    with opened(folder) as store:
        pair = store.get("b")
    assert losses[0].startswith("the last writes") if pair is None else pair.mod_revision == revisions[b"new"]


@pytest.mark.slow
@pytest.mark.parametrize("between", ["nothing", "a lease", "a compare"])
def test_without_the_stores_own_record_a_prefix_of_the_writes_is_kept(folder: Path, between: str) -> None:
    with without_log(folder) as store:
        store.put("inbox", b"letter", lease=store.lease(600).grant().id)
    hot = rows_of(folder, Table.HOT)
    with until_killed(folder) as store:
        revision = store.put("archive", b"letter").revision
        if between == "a lease":
            store.lease(60).grant()
        elif between == "a compare":
            assert store.txn().when(where("archive").mod_revision == revision).commit()
        store.delete("inbox")
    cut_power(folder)
    for row in hot.values():
        wipe(state_file(folder), row)
    is_complete = not recover(folder).losses[0].startswith("the last writes")
    assert is_complete == (between == "nothing")
    assert values_of(folder) == {b"archive": b"letter"} | ({} if is_complete else {b"inbox": b"letter"})
    with opened(folder) as store:
        assert store.put("later", b"").revision > revision + REVISION_STEP // 2


@pytest.mark.slow
def test_lists_that_need_the_keys_are_repaired_by_a_second_run(folder: Path) -> None:
    with keys_of("encrypted"), without_log(folder) as store:
        for id in ("first", "second"):
            store.queue("mail").add("letter", id=id)
    [row] = [row for row in rows_of(folder, Table.CHANGES).values() if RECORD_OF_FIRST in row]
    wipe(state_file(folder), row)
    with pytest.raises(RaftstateError, match="the lists are not repaired"):
        recover(folder)
    with keys_of("encrypted"):
        assert recover(folder).losses[0] == "job first of queue mail is lost"
        with opened(folder) as store:
            assert [job.id for job in store.queue("mail").jobs()] == ["second"]


@pytest.mark.slow
@pytest.mark.parametrize("is_automatic", [True, False])
def test_a_start_finishes_a_recovery_with_keys_given_in_code(folder: Path, is_automatic: bool) -> None:
    url, keys = f"embedded:{folder}", Keyring({"main": b"k" * 32}.get, "main")
    with connect(url, keys=keys) as store:
        for id in ("first", "second"):
            store.queue("mail").add("letter", id=id)
    recover(folder)
    [row] = [row for row in rows_of(folder, Table.CHANGES).values() if RECORD_OF_FIRST in row]
    wipe(state_file(folder), row)
    if is_automatic:
        (folder / "node.toml").write_text("auto_recover = true\n" + (folder / "node.toml").read_text())
    else:
        with pytest.raises(RaftstateError, match="the lists are not repaired"):
            recover(folder)
        with pytest.raises(DataLossError, match="start a program that has the keys"):
            connect(url, keys=False)
    with connect(url, keys=keys) as store:
        assert [job.id for job in store.queue("mail").jobs(status="waiting")] == ["second"]
    reports = [file.read_text() for file in folder.glob("data/aside-*/lost.txt")]
    assert reports == ["job first of queue mail is lost\n"]


@pytest.mark.slow
def test_jobs_are_held_if_the_last_writes_are_lost(folder: Path) -> None:
    with without_log(folder) as store:
        store.queue("mail").add("letter", id="7")
    with until_killed(folder) as store:
        store.queue("mail").work(lambda job: "was sent", until_empty=True)
    cut_power(folder)
    shutil.rmtree(folder / "data" / "log")
    assert recover(folder).losses[1] == (
        "job 7 of queue mail is dead until you retry it: it may have done more in the writes that are lost"
    )
    with opened(folder) as store:
        assert [job.status for job in store.queue("mail").jobs()] == ["dead"]


def test_a_schedule_does_not_repeat_a_job_of_the_lost_writes(folder: Path) -> None:
    ran: list[str] = []
    with without_log(folder) as store:
        store.queue("bills").set_limits(limit=1)
        store.queue("bills").add("later", id="later", cron="@yearly")
        with patch.object(adding, "now_ms", return_value=0):
            store.queue("bills").add("due", id="due", cron="@yearly")
    with until_killed(folder) as store:
        store.queue("bills").work(lambda job: ran.append(job.id), until_empty=True)
    cut_power(folder)
    shutil.rmtree(folder / "data" / "log")
    losses = recover(folder).losses
    with opened(folder) as store:
        store.queue("bills").work(lambda job: ran.append(job.id), until_empty=True)
        assert ran == ["due@1971-01-01T00:00:00Z"]
        assert [job.id for job in store.queue("bills").jobs(status="dead")] == ran
        assert len(list(store.queue("bills").jobs(status="scheduled"))) == 2
    assert losses[1].startswith(f"job {ran[0]} of queue bills is dead until you retry it")


@pytest.mark.slow
def test_a_held_parent_says_that_its_held_children_come_first(folder: Path) -> None:
    damages.effects.clear()
    with without_log(folder) as store:
        store.queue(damages.order).add("7", id="7")
        store.work(damages.order, until_empty=True)
    with until_killed(folder) as store:
        store.put("last", b"")
    cut_power(folder)
    shutil.rmtree(folder / "data" / "log")
    recover(folder)
    with opened(folder) as store:
        [child], [parent] = store.queue(damages.payment).jobs(), store.queue(damages.order).jobs()
        assert "retry those first" in parent.error
        child.retry()
        parent.retry()
        damages.work(store)
        damages.ship(store)
    assert [what for what, _ in damages.effects] == ["reserve 7", "charge 7", "thank 7"]


@pytest.mark.slow
def test_a_store_that_has_lost_its_users_stays_closed(folder: Path) -> None:
    with without_log(folder) as store:
        store.add_user("annabel", roles=["admin"])
    wipe(state_file(folder), b"annabel")
    assert recover(folder).losses[0].startswith("users and roles")
    assert examine(folder / "data").state.has_users
    with opened(folder) as store:
        assert [user.name for user in store.users().users] == ["recovered"]


@pytest.mark.slow
def test_a_lone_node_recovers_by_itself_if_its_settings_say_so(folder: Path) -> None:
    recover(stopped(folder, 2))
    wipe(state_file(folder), b"value 1")
    (folder / "node.toml").write_text("auto_recover = true\n" + (folder / "node.toml").read_text())
    assert values_of(folder) == values_of(folder) == {b"key0": b"value 0"}
    assert [file.read_text() for file in folder.glob("data/aside-*/lost.txt")] == ["key 'key1' is lost\n"]


@pytest.mark.parametrize("given", ["name", "data", "cluster id", "another cluster"])
def test_a_recovery_keeps_to_its_folder_in_any_environment(folder: Path, tmp_path: Path, given: str) -> None:
    with without_log(folder) as store:
        for id in "ab":
            store.queue("q").add(f"payload {id}", id=id)
    wipe(state_file(folder), b"payload a")
    server = stopped(tmp_path / "server", 1)
    cluster, before = read_toml(server / "node.toml")["cluster"], image(server)
    cluster["members"].append(
        {"id": 2, "name": "other", "peer_address": "127.0.0.1:1", "client_address": "127.0.0.1:2"}
    )
    variables = {
        "name": {"NAME": "server7"},
        "data": {"DATA_DIR": "data"},
        "cluster id": {"CLUSTER__CLUSTER_ID": str(read_toml(folder / "node.toml")["cluster"]["cluster_id"])},
        "another cluster": {"CLUSTER": json.dumps(cluster), "DATA_DIR": str(server / "data")},
    }[given]
    with patch.dict(os.environ, {f"RAFTSTATE_{name}": value for name, value in variables.items()}):
        losses = recover(folder).losses
    assert image(server) == before
    assert losses[0] == "job a of queue q is lost"
    with opened(folder) as store:
        assert [job.id for job in store.queue("q").jobs()] == ["b"]


@pytest.mark.slow
def test_an_interrupted_recovery_can_be_repeated(folder: Path, tmp_path: Path) -> None:
    before = values_of(stopped(folder, 2))
    wipe(state_file(folder), b"value 1")
    real, left = os.replace, 0

    def replace(*paths: Path) -> None:
        nonlocal left
        left -= 1
        if left < 0:
            raise SystemExit
        real(*paths)

    for steps in count():
        copy, left = copied(folder, tmp_path / "copy"), steps
        try:
            with patch.object(os, "replace", replace):
                recover(copy)
            break
        except SystemExit:
            assert recover(copy).losses[0] == NO_LOSS
            assert values_of(copy) == before
    assert steps > 5


@pytest.fixture(scope="module")
def origins(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[Path, dict[bytes, bytes]]]:
    """Folders with all models, and their values: with the whole log, without it, and after a kill."""
    young = tmp_path_factory.mktemp("origins") / "young"
    with opened(young) as store, patch.object(models, "LARGE", models.LARGE[:20_000]):
        models.fill(store)
    old = copied(young, young.with_name("old"))
    recover(old)
    cut_power(old)  # otherwise free pages have a copy of nearly every row
    killed = copied(old, young.with_name("killed"))
    with until_killed(killed) as store:
        store.put("motto", b"Newer")
        store.delete("cookies/bob")
        store.queue("waiting").add("one more")
    return [(each, values_of(copied(each, young.with_name("read")))) for each in (young, old, killed)]


def damage(folder: Path, rng: random.Random) -> None:
    """Flip a bit or zero a block. Leaves, branches, headers and small files get more than their share."""
    state = state_file(folder)
    small = [state.with_name("checkpoint"), folder / "data" / "CURRENT", folder / "data" / "identity"]
    file = rng.choice([state] * 8 + [folder / "data" / "log" / "data.mdb", rng.choice(small)])
    content = bytearray(file.read_bytes())
    blocks = range(0, len(content), BLOCK)
    of_trees = [at for at in blocks if content[at + 10 : at + 12] in (b"\1\0", b"\2\0")]
    at = rng.choice(of_trees if of_trees and rng.random() < 0.7 else blocks)
    size = len(content[at : at + BLOCK])
    if rng.random() < 0.5:
        content[at : at + size] = bytes(size)
    else:
        content[at + rng.randrange(rng.choice([size, min(size, 32)]))] ^= 1 << rng.randrange(8)
    file.write_bytes(content)


def use(folder: Path, values: dict[bytes, bytes]) -> None:
    """Read and write as a program would. It gets the right values, or an error that says what to do."""
    try:
        with opened(folder) as store:
            assert {pair.key: pair.value for pair in store.scan()} == values
            store.put("more", b"of it")
    except (DataLossError, ClosedError) as error:
        assert "raftstate recover DIR" in error.message  # noqa: PT017 - the damage may have hit nothing


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=() if n in SAMPLE else pytest.mark.prove) for n in range(200)]
)
def test_random_damage_costs_only_what_it_hit(
    origins: list[tuple[Path, dict[bytes, bytes]]], folder: Path, seed: int
) -> None:
    origin, values = origins[seed % len(origins)]
    damage(copied(origin, folder), random.Random(seed))
    use(copied(folder, folder.with_name("used")), values)
    left, changes = state_file(origin).relative_to(origin), rows_of(origin, Table.CHANGES)
    content = (folder / left).read_bytes()
    hit = {layout.verified_head(row)[1] for row in changes.values() if row not in content}
    log = (folder / "data" / "log" / "data.mdb").read_bytes()
    entries = read_entries(origin / "data", None, is_sole=True).values()
    checkpoint = FoundState(origin / "data").applied_index
    is_write_hit = any(entry.data not in log for entry in entries if entry.index > checkpoint)
    done = recover(folder)
    assert check(folder).findings == []
    lost = set() if done.salvage is None else set(done.salvage[0].losses.keys)
    assert lost <= hit
    if not lost and not any("until you retry it" in each for each in done.losses):
        assert values_of(folder) == values
        return
    saved = {key: pair.value for key, pair in done.salvage[0].pairs.items()}
    states = [{key: value for key, value in values.items() if key not in lost}]
    if is_write_hit:  # the log had its only copy, so the store is as it was after an earlier one
        _, before = origins[1]
        after_put = before | {b"motto": b"Newer"}
        states += [before, after_put, {key: after_put[key] for key in after_put.keys() - {b"cookies/bob"}}]
    assert saved in states
    with opened(folder) as store:
        for name in store.queues():
            jobs = store.queue(name)
            listed = [
                job.id for status in {job.status for job in jobs.jobs()} for job in jobs.jobs(status=status)
            ]
            assert sorted(listed) == sorted(job.id for job in jobs.jobs())
        for file in store.files():
            with store.file(file.name, "rb") as reading:
                assert len(reading.read()) == file.size
