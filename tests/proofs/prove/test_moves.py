"""Orders and positions outlast a move, an import and a restore, which all start the revisions anew."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import count

import pytest

import raftstate
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack
from raftstate.models.queue import cancelling
from raftstate.models.queue.timeline.history import _moments
from raftstate.testing import JobDriver
from tests.proofs.prove import moves
from tests.proofs.prove.moves import WAYS, take

pytestmark = pytest.mark.gate
WORD = raftstate.Topic("word", str)
each_way = pytest.mark.parametrize("way", WAYS)


class Stores:
    """A store that has been in use for a while, and its copies."""

    def __init__(self, folder, stack):
        self.folder, self._stack, self._numbers = folder, stack, count()
        self.url = self.new_url()
        self.first = self.open()
        for _ in range(50):
            self.first.put("visits", b"")

    def new_url(self):
        return f"sqlite:///{self.folder}/{next(self._numbers)}.db"

    def open(self):
        return self._stack.enter_context(raftstate.connect(self.url, timeout=60))

    def copy(self, way):
        source, self.url = self.url, self.new_url()
        moves.copy(way, source, self.url, self.folder / f"between {next(self._numbers)}")
        return self.open()


@pytest.fixture
def stores(tmp_path):
    with ExitStack() as stack:
        yield Stores(tmp_path, stack)


def work(store, **functions):
    JobDriver().run({store.queue(name): function for name, function in functions.items()}, skip=0)


def kinds(follower):
    return [each.kind for each in take(follower)]


def report(job):
    job.log("asked")
    job.progress(0.5)
    job.receive("approval")
    job.log("approved")


def answer(job):
    job.receive("answer")
    return job.data


def ask(job):
    children = [job.start(name, "children", name) for name in "bca"]
    job.receive("approval")
    return job.join("first", children, first=True)


def let_children_end(store, names):
    ids = {each.name: each.id for each in store.queue("parents").job("j").children()}
    for name in names:
        store.queue("children").job(ids[name]).send("answer", None)
        work(store, children=answer)


def winner(store):
    job = store.queue("parents").job("j")
    job.send("approval", True)
    work(store, parents=ask)
    return job.result(0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_work_goes_on_unchanged(seed, tmp_path):
    assert moves.play(seed, tmp_path).total() == 2


@each_way
def test_a_job_s_log_keeps_its_order_and_its_reader_gets_the_rest(stores, way):
    job = stores.first.queue("q").add(id="j")
    work(stores.first, q=report)
    last = take(job.follow())[-1]
    store = stores.copy(way)
    job = store.queue("q").job("j")
    job.send("approval", True)
    work(store, q=report)
    assert [each.message for each in job.logs()] == ["asked", "approved"]
    *others, end = take(job.follow(after=last.id))
    lines = [each.data.message for each in others if each.kind == "log"]
    assert (lines, end.data.status) == (["asked", "approved"][way != "import" :], "done")


@pytest.mark.slow
@each_way
def test_children_keep_the_order_of_their_starts_and_of_their_ends(stores, way):
    stores.first.queue("parents").add(id="j")
    work(stores.first, parents=ask)
    let_children_end(stores.first, "cba")
    stores.copy(way)
    store = stores.copy(way)
    assert [each.name for each in store.queue("parents").job("j").children()] == [*"bca"]
    assert winner(store) == "c"


@pytest.mark.slow
@pytest.mark.parametrize("way", ["import", "restore"])
def test_a_parent_that_comes_back_takes_the_child_that_has_ended_first_since(stores, way):
    store, saved = stores.first, stores.folder / "saved"
    job = store.queue("parents").add(id="j")
    work(store, parents=ask)
    moves.command("export" if way == "import" else "backup", saved, "--url", stores.url)
    let_children_end(store, "cba")
    job.delete()
    if way == "import":
        moves.command("import", saved, "--url", stores.url)
    else:
        moves.command("restore", saved, "--into", stores.url, "--prefix", "")
    assert winner(store) == "c"


@pytest.mark.slow
def test_an_import_that_replaces_a_job_replaces_the_order_of_its_children_s_ends(stores):
    stores.first.queue("parents").add(id="j")
    work(stores.first, parents=ask)
    first_url, other = stores.url, stores.copy("move")
    let_children_end(stores.first, "cba")
    let_children_end(other, "abc")
    moves.command("export", stores.folder / "all", "--url", first_url)
    moves.command("import", stores.folder / "all", "--url", stores.url, "--replace")
    assert winner(other) == "c"


def test_a_cancel_that_was_interrupted_reaches_the_children_after_a_move(stores, monkeypatch):
    async def interrupted(*arguments):
        pass

    job = stores.first.queue("parents").add(id="j")
    work(stores.first, parents=ask)
    with monkeypatch.context() as patch:
        patch.setattr(cancelling, "_finish_pending", interrupted)
        job.cancel(tidy=False)
    store = stores.copy("move")
    store.upkeep()
    assert [each.status for each in store.queue("children").jobs()] == ["cancelled"] * 3


@pytest.mark.slow
def test_runs_in_two_stores_are_told_apart_although_they_have_the_same_token():
    places = [(10, 5, 1), (11, 5, 2), (20, 9, 1), (30, 5, 3), (40, 5, 1), (41, 5, 2)]
    rows = [Row(pack(("timeline", *each)), b"", number, number, 1) for number, each in enumerate(places, 1)]
    assert [moment.run[1] for moment in _moments(rows).values()] == [10, 10, 20, 30, 40, 40]


@pytest.mark.slow
def test_a_stream_s_reader_starts_over_if_a_restore_took_the_stream_back(stores):
    job = stores.first.queue(moves.supplier).add("acme", id="j")
    earlier = stores.copy("restore")
    job.send("answer", 1)
    JobDriver().run(stores.first, moves.supplier)
    last = take(job.events())[-1]
    assert kinds(earlier.queue(moves.supplier).job("j").events(after=last.id)) == ["deleted"]


@raftstate.job
def say(job: raftstate.JobContext) -> None:
    for name in "abc":
        job.emit("said", job.receive(WORD, name=name))


def grow(store, kind, word):
    """Add a word to a thing. Return the function that follows the thing."""
    if kind == "stream":
        job = store.queue(say).add(id="j")
        job.send(WORD, word)
        JobDriver().run(store, say)
        return job.events
    if kind == "agent":
        agent = store.agent("a", states={"idle": {"say": "idle"}})
        agent.send("say", word)
        return agent.follow
    log = store.conversation("c") if kind == "chat" else store.workflow("w").events
    log.append(word)
    return log.follow


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stream", "chat", "events", "agent"])
def test_a_reader_starts_over_if_a_restored_thing_has_grown_past_it(stores, kind):
    grow(stores.first, kind, "old")
    old = take(grow(stores.first, kind, "old")())[-1].id
    earlier = stores.copy("restore")
    lost = take(grow(stores.first, kind, "lost")())[-1].id
    follow = grow(earlier, kind, "new")
    assert kinds(follow(after=lost)) == ["deleted", *kinds(follow())]
    assert kinds(follow(after=old))[0] != "deleted"


def test_a_conversation_s_reader_gets_an_edit_although_a_copy_repeats_the_revisions(stores):
    chat = stores.first.conversation("c")
    chat.edit(chat.append(1, id="m").id, 2)
    chat = stores.copy("move").conversation("c")
    last = take(chat.follow())[-1]
    chat.edit("m", 3)
    chat = stores.copy("move").conversation("c")
    assert [each.data.content for each in take(chat.follow(after=last.id))] == [3]


@pytest.mark.slow
@each_way
def test_a_workflow_s_reader_starts_over_although_its_revision_is_in_use(stores, way):
    with stores.first.workflow("w").claim(ttl=600) as run:
        run.step("one", int)
    last = take(stores.first.workflow("w").follow())[-1]
    workflow = stores.copy(way).workflow("w")
    with workflow.claim(ttl=600) as run:
        for number in range(70):
            run.step(f"step {number}", int)
    assert workflow.steps()[-1].revision > last.data.revision
    assert kinds(workflow.follow(after=last.id)) == ["deleted", *["step"] * 71]


@pytest.mark.slow
def test_ids_in_the_short_form_resume_in_their_store_and_start_over_in_another(stores):
    """These had no checksums, and revisions in their place."""
    store = stores.first
    job = store.queue("q").add(id="j")
    work(store, q=report)
    token, line = take(job.follow())[-1].id.partition(".")[0].split("-")[2:]
    record, progress = (pack(("queue", "q", *each)) for each in (("record", "j"), ("of", "j", "progress")))
    waiting = f"{store.get(record).mod_revision}-{store.get(progress).mod_revision}-{token}-{line}"
    assert kinds(job.follow(after=waiting)) == []
    job.send("approval", True)
    work(store, q=report)
    assert kinds(job.follow(after=waiting)) == ["log", "status"]
    ended = f"{take(job.events())[-1].id.rpartition('-')[0]}-{store.get(record).mod_revision}"
    assert kinds(job.events(after=ended)) == []
    saved = f"{store.workflow('w').checkpoint(1).revision}-1"
    store.workflow("w").checkpoint(2)
    assert kinds(store.workflow("w").follow(after=saved)) == ["checkpoint"]

    store = stores.copy("import")
    assert kinds(store.queue("q").job("j").follow(after=waiting)) == ["log", "log", "progress", "status"]
    assert kinds(store.workflow("w").follow(after=saved)) == ["deleted", "checkpoint", "checkpoint"]
