"""Conversations, memories, the lists of the other models, and the calls that concern a whole store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import Any

from bench.features import floors
from bench.features.feature import Call, Feature, Peer, Sizes, on
from bench.features.stage import Stage
from raftstate import AsyncClient, Client

CHATS = Sizes("chats", 21, 25)
MESSAGES = Sizes("messages", 21, 25)
MEMORIES = Sizes("memories", 127, 135)
"""`text` looks at 126 memories."""
MEMORIES_ADDED = Sizes("memories added", 20, 25)
THINGS = Sizes("things of each kind", 21, 24)
_PAGE = 20
_PAGE_FLOOR = floors.newest_rows(_PAGE)


def _message(text: str) -> dict[str, str]:
    return {"role": "user", "content": text}


def _fill_chats(stage: Stage) -> None:
    async def add(store: AsyncClient, numbered: tuple[int, str]) -> None:
        number, text = numbered
        await store.conversation(f"{stage.name}/{number}", owner=stage.name).append(_message(text))

    stage.fill(add, enumerate(stage.texts(stage.size, 40)))


def _recent_chats(stage: Stage) -> Call:
    stage.once(_fill_chats)
    return Call(lambda: stage.store.recent_conversations(stage.name, _PAGE))


def _long_chat(stage: Stage) -> Any:
    def append_all(store: Any, texts: list[str]) -> None:
        chat = store.conversation("long")
        for text in texts:
            chat.append(_message(text))

    texts = stage.texts(stage.size, 40)
    for first in range(0, len(texts), 100):
        stage.store.together(lambda store, first=first: append_all(store, texts[first : first + 100]))
    return stage.store.conversation("long")


def _latest(stage: Stage) -> Call:
    chat = stage.once(_long_chat)
    return Call(lambda: chat.latest(_PAGE))


def _append(stage: Stage) -> Call:
    chat = stage.once(_long_chat)
    [text] = stage.texts(1, 40)
    return Call(lambda: chat.append(_message(text)))


def _memory(stage: Stage) -> Any:
    memory = stage.store.memory(stage.name)
    memory.add_many(stage.texts(stage.size))
    return memory


def _search(stage: Stage) -> Call:
    memory = stage.once(_memory)
    [query] = stage.texts(1, 5)
    return Call(lambda: memory.search(query))


def _add_memories(stage: Stage) -> Call:
    texts = stage.texts(stage.size)
    return Call(lambda: stage.store.memory(stage.servers.new_name()).add_many(texts))


def _full_text_table(stage: Stage) -> Any:
    db = stage.sqlite()
    db.execute("CREATE VIRTUAL TABLE facts USING fts5(text, tokenize=porter)")
    return db


def _insert_texts(stage: Stage) -> Call:
    db = stage.once(_full_text_table)
    rows = [[text] for text in stage.texts(stage.size)]
    return Call(lambda: floors.insert_all(db, "INSERT INTO facts VALUES (?)", rows))


def _match(stage: Stage) -> Call:
    _insert_texts(stage).run()
    db = stage.once(_full_text_table)
    query = " OR ".join(stage.texts(1, 5)[0].split())
    return Call(lambda: db.execute("SELECT text FROM facts(?) ORDER BY rank LIMIT 10", [query]).fetchall())


async def _add_workflow(store: AsyncClient, name: str, owner: str) -> None:
    await store.workflow(name, owner=owner).checkpoint({"step": 1})


async def _add_agent(store: AsyncClient, name: str, owner: str) -> None:
    await store.agent(name, states={"idle": {"ask": "busy"}, "busy": {}}, owner=owner).send("ask")


async def _add_file(store: AsyncClient, name: str, owner: str) -> None:
    file: Any = store.file(name, "w", owner=owner)
    async with file:
        await file.write(name)


async def _add_session(store: AsyncClient, name: str, owner: str) -> None:
    async with store.session() as session:
        session["name"] = name
        session.log_in(owner)


async def _add_chat(store: AsyncClient, name: str, owner: str) -> None:
    await store.conversation(name, owner=owner).append(_message(name))


_ADD: dict[str, Callable[[AsyncClient, str, str], Awaitable[None]]] = {
    "conversations": _add_chat,
    "workflows": _add_workflow,
    "agents": _add_agent,
    "files": _add_file,
    "sessions": _add_session,
}
"""By the name of the method that lists such things."""


def _add_things(stage: Stage, owners: Iterable[tuple[str, str]]) -> None:
    """Add one thing of each kind for each pair of a name and an owner."""
    calls = ((add, name, owner) for name, owner in owners for add in _ADD.values())
    stage.fill(lambda store, call: call[0](store, *call[1:]), calls)


def _fill_things(stage: Stage) -> None:
    """Give a page of things to Ann, and the others to a hundred owners."""
    owners = ("ann" if number < _PAGE else f"owner {number % 100}" for number in range(stage.size))
    _add_things(stage, ((f"thing {number}", owner) for number, owner in enumerate(owners)))


def _on_things(call: Callable[[Client], object]) -> Callable[[Stage], Call]:
    def prepare(stage: Stage) -> Call:
        stage.once(_fill_things)
        return Call(lambda: call(stage.store))

    return prepare


def _listing(kind: str) -> Feature:
    def page(store: Client) -> None:
        found = len([*islice(getattr(store, kind)(owner="ann", newest_first=True), _PAGE)])
        assert found == _PAGE, f"{found} {kind}, not {_PAGE}"

    what = f"an owner's {_PAGE} {kind}"
    return Feature(f"things.{kind}", what, _on_things(page), on(_PAGE_FLOOR, "sqlite"), THINGS)


def _forget(stage: Stage) -> Call:
    stage.once(_fill_things)
    return Call(
        lambda: stage.store.forget("eve", plain=True), before=lambda: _add_things(stage, [("eve's", "eve")])
    )


FEATURES = (
    Feature(
        "chats.recent", f"{_PAGE} recent chats", _recent_chats, on(_PAGE_FLOOR, "nodes", "folder"), CHATS
    ),
    Feature("chat.latest", f"a chat's last {_PAGE} messages", _latest, on(_PAGE_FLOOR, "folder"), MESSAGES),
    Feature("chat.append", "a new message", _append, on(floors.ONE_COMMIT, "folder"), MESSAGES),
    Feature(
        "memory.text",
        "`memory.text()`",
        lambda stage: Call(stage.once(_memory).text),
        on(_PAGE_FLOOR, "folder"),
        MEMORIES,
    ),
    Feature(
        "memory.recent",
        f"{_PAGE} recent memories",
        lambda stage: Call(stage.once(_memory).recent),
        on(_PAGE_FLOOR, "folder"),
        MEMORIES,
    ),
    Feature(
        "memory.search", "a search by words", _search, on(Peer("SQLite FTS5", _match), "folder"), MEMORIES
    ),
    Feature(
        "memory.add_many",
        "`memory.add_many`",
        _add_memories,
        on(Peer("floor: SQLite FTS5", _insert_texts), "nodes", "folder", "sqlite"),
        MEMORIES_ADDED,
    ),
    *map(_listing, _ADD),
    Feature(
        "things.upkeep",
        "`upkeep` with nothing to do",
        _on_things(lambda store: store.upkeep()),
        on(_PAGE_FLOOR, "sqlite"),
        THINGS,
    ),
    Feature("things.forget", "a plain `forget`", _forget, on(floors.ONE_COMMIT, "sqlite"), THINGS),
)
