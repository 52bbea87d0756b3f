"""Tests web sessions: ids, logins, merges, deadlines and migrations."""

from __future__ import annotations

import asyncio
import copy
import json
import pickle
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import msgspec
import pytest

import raftstate
from raftstate.client.api.models.models import ModelCalls
from raftstate.errors import FailedPreconditionError, IndefiniteError, InvalidArgumentError
from raftstate.models import AsyncWebSession
from raftstate.models.base import records
from raftstate.models.codec import codec
from raftstate.models.codec.nesting import LEVELS_MAX
from raftstate.models.web_session.rows import clear_sessions
from tests.models.memory_store import MemoryStore
from tests.support.nested import LEVELS, nested

DAY_MS = 86_400_000


class Store(MemoryStore, ModelCalls):
    pass


class Clock:
    ms = 1_800_000_000_000


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(records, "now_ms", lambda: clock.ms)
    return clock


@pytest.fixture
def in_memory() -> Store:
    return Store(page_max=3)


async def stored(store: Any, values: dict[str, Any], owner: str = "", **options: Any) -> str:
    async with store.session(**options) as session:
        session.update(values)
        if owner:
            session.log_in(owner)
    return session.id


async def opened(store: Any, id: str | None, **options: Any) -> AsyncWebSession:
    return await store.session(id, **options).__aenter__()


# ---- ids and logins


@pytest.mark.parametrize("id", [None, "", "a" * 40, "a" * 14, "ü" * 40, "\ud800", "a" * 10_000])
async def test_a_visitor_can_t_choose_an_id_and_stores_nothing_by_looking(in_memory: Store, id: str) -> None:
    async with in_memory.session(id) as session:
        assert session.get("cart", []) == []
    assert (session.stored, session.owner, session.expires_at, in_memory.rows) == (False, None, None, {})
    assert (len(session.id), session.id != id) == (40, True)


async def test_nothing_that_is_stored_or_listed_opens_a_session(in_memory: Store) -> None:
    id = await stored(in_memory, {"a": 1}, "ann")
    [listed] = [each async for each in in_memory.sessions()]
    assert (listed, listed.id, listed.owner) == ({"a": 1}, "", "ann")
    secret = id.removeprefix(listed.handle).encode()
    assert len(secret) == 26
    assert not any(secret in row.key + row.value for row in in_memory.rows.values())
    for guess in (listed.handle, listed.handle + "a" * 26):
        assert not (await opened(in_memory, guess)).stored
        assert not await in_memory.session(guess).end()
    assert await opened(in_memory, id) == {"a": 1}


async def test_a_login_keeps_the_values_and_kills_the_old_id(in_memory: Store) -> None:
    old = await stored(in_memory, {"cart": ["book"]})
    late = await opened(in_memory, old)
    async with in_memory.session(old) as session:
        session.log_in("ann")
    late["planted"] = True
    assert not await late.save()
    assert not (await opened(in_memory, old)).stored
    again = await opened(in_memory, session.id)
    assert (again, again.owner) == ({"cart": ["book"]}, "ann")


async def test_a_login_form_that_is_sent_twice_logs_in_twice(in_memory: Store) -> None:
    old = await stored(in_memory, {"cart": ["book"]})
    both = [await opened(in_memory, old) for _ in range(2)]
    for session in both:
        session.log_in("ann")
        assert await session.save()
    assert [await opened(in_memory, session.id) for session in both] == [{"cart": ["book"]}] * 2


async def test_a_late_login_brings_back_nothing_that_a_logout_has_removed(in_memory: Store) -> None:
    old = await stored(in_memory, {"user": "ann", "cart": ["book"]})
    late = await opened(in_memory, old)
    await (await opened(in_memory, old)).end()
    late["cart"].append("pen")
    late["theme"] = "dark"
    late.log_in("bob")
    assert await late.save()
    assert await opened(in_memory, late.id) == {"theme": "dark"}


async def test_a_request_with_an_old_id_does_not_outlive_a_new_one(in_memory: Store) -> None:
    old = await stored(in_memory, {"cart": ["book"]}, "ann")
    ann, thief, writer = [await opened(in_memory, old) for _ in range(3)]
    ann.log_in("ann")
    assert await ann.save()
    thief.log_in("ann")
    writer["planted"] = True
    assert (await thief.save(), await writer.save()) == (False, False)
    assert await opened(in_memory, ann.id) == {"cart": ["book"]}
    await ann.end()
    assert in_memory.rows == {}


async def test_clear_logs_out(in_memory: Store) -> None:
    async with in_memory.session(await stored(in_memory, {"a": 1}, "ann")) as session:
        session.clear()
    assert (session.owner, session.stored, in_memory.rows) == (None, False, {})


@pytest.mark.parametrize("key", ["k" * 400, "\0" * 200], ids=["letters", "zeros"])
async def test_a_key_may_be_long(store: raftstate.AsyncClient, key: str) -> None:
    assert await opened(store, await stored(store, {key: 1}, "ann")) == {key: 1}


async def test_another_owner_inherits_nothing(in_memory: Store) -> None:
    async with in_memory.session(await stored(in_memory, {"card": "1234"}, "ann")) as session:
        session.log_in("bob")
    assert [(each.owner, each) async for each in in_memory.sessions()] == [("bob", {})]


async def test_no_late_request_undoes_a_logout_everywhere(in_memory: Store) -> None:
    ids = [await stored(in_memory, {"a": 1}, "ann") for _ in range(5)]
    writer, renewer = await opened(in_memory, ids[0]), await opened(in_memory, ids[1])
    assert [await each.end() async for each in in_memory.sessions(owner="ann")] == [True] * 5
    writer["a"] += 1
    renewer.log_in("ann")
    assert (await writer.save(), await renewer.save(), in_memory.rows) == (False, False, {})


async def test_a_visitor_without_a_login_can_t_log_everybody_out(in_memory: Store) -> None:
    await stored(in_memory, {}, "ann")
    visitor = await opened(in_memory, None)
    with pytest.raises(InvalidArgumentError, match="owner must be a str that is not empty, got None"):
        await anext(in_memory.sessions(owner=visitor.owner))


async def test_after_its_end_a_session_is_a_new_one(in_memory: Store) -> None:
    old = await stored(in_memory, {"a": 1}, "ann")
    async with in_memory.session(old) as session:
        await session.end()
        session["notice"] = "goodbye"
    assert session.id != old
    assert [(each.owner, each) async for each in in_memory.sessions()] == [(None, {"notice": "goodbye"})]


async def test_a_block_that_raises_saves_nothing(in_memory: Store) -> None:
    id = await stored(in_memory, {"a": 1})

    async def request() -> None:
        async with in_memory.session(id) as session:
            session.log_in("ann")
            session["a"] = 2
            raise KeyError

    with pytest.raises(KeyError):
        await request()
    assert await opened(in_memory, id) == {"a": 1}


async def test_a_new_session_whose_answer_was_lost_is_not_saved_twice(in_memory: Store) -> None:
    session = await opened(in_memory, None)
    session["a"] = 1
    in_memory.lose_answer = True
    with pytest.raises(IndefiniteError):
        await session.save()
    with pytest.raises(FailedPreconditionError, match="open the session again"):
        await session.save()
    assert await opened(in_memory, session.id) == {"a": 1}


@pytest.mark.parametrize(
    ("change", "then", "is_refused", "after"),
    [
        ("s['cart'].append('book')", "", True, {"cart": ["book"]}),
        ("s['cart'].append('book')", "s['cart'].clear()", True, {"cart": ["book"]}),
        ("s['n'] += 1", "", True, {"n": 2}),
        ("s['n'] = 7", "s['n'] = 1", True, {"n": 7}),
        ("s['n'] = 7", "", False, {"n": 7}),
        ("s['n'] += 1", "s['n'] = 5", False, {"n": 5}),
        ("s['step'] = 0", "", False, {"step": 0}),
        ("s.setdefault('tags', [])", "", False, {"tags": []}),
        ("s['prefs']['theme'] = 'dark'", "", False, {"prefs": {"theme": "dark"}}),
    ],
)
async def test_after_a_lost_answer_a_save_is_refused_if_its_result_depends_on_that(
    in_memory: Store, change: str, then: str, is_refused: bool, after: dict[str, Any]
) -> None:
    before = {"cart": [], "n": 1, "prefs": {"theme": "light"}}
    session = await opened(in_memory, await stored(in_memory, before))
    exec(change, {"s": session})
    in_memory.lose_answer = True
    with pytest.raises(IndefiniteError):
        await session.save()
    exec(then, {"s": session})
    if is_refused:
        with pytest.raises(FailedPreconditionError, match="open the session again"):
            await session.save()
    else:
        assert await session.save()
        session["n"] += 10
        assert await session.save()
        after = after | {"n": after.get("n", 1) + 10}
    assert await opened(in_memory, session.id) == before | after


# ---- merges


@pytest.mark.parametrize(
    ("before", "first", "second", "after"),
    [
        ({}, "s['a'] = 1", "s['b'] = 2", {"a": 1, "b": 2}),
        ({"n": 5}, "s['n'] += 1", "", {"n": 7}),
        ({"n": 5}, "s['n'] -= 0.5", "s.update(n=2 + s['n'])", {"n": 6.5}),
        ({}, "s['n'] = s.get('n', 0) + 1", "", {"n": 2}),
        ({}, "s.setdefault('n', 10); s['n'] += 1", "", {"n": 12}),
        ({"n": 5}, "s['n'] += 1", "s['n'] = 0; s['n'] += 1", {"n": 1}),
        ({"n": 5}, "s['n'] = 0", "s['n'] += 1", {"n": 1}),
        ({"id": 5}, "s['id'] = 7", "", {"id": 7}),
        ({}, "s['id'] = 7", "", {"id": 7}),
        ({"id": 5}, "if s['id'] != 7: s['id'] = 7", "", {"id": 7}),
        ({}, "if s.get('id', 0) != 7: s['id'] = 7", "", {"id": 7}),
        ({"id": 5, "next": 6}, "s['id'] = s['next'] + 1", "", {"id": 7, "next": 6}),
        ({"user": {"id": 5}}, "s['user']['id'] = 7", "", {"user": {"id": 7}}),
        ({"d": {"n": 5}}, "if s['d']['n'] != 7: s['d']['n'] = 7", "", {"d": {"n": 7}}),
        ({"d": {"n": 5, "m": 1}}, "s['d']['n'] = s['d']['m'] + 1", "", {"d": {"n": 2, "m": 1}}),
        ({"d": {"n": 5}}, "s['d'].update(n=s['d']['n'] + 1)", "", {"d": {"n": 7}}),
        ({"d": {"n": 5}}, "s['d']['n'] += 3", "s['d'].clear(); s['d'].setdefault('n', 1)", {"d": {"n": 1}}),
        ({"d": {}}, "if 'n' not in s['d']: s['d']['n'] = 0\ns['d']['n'] += 1", "", {"d": {"n": 2}}),
        ({}, "d = s.get('d', {}); d['n'] = d.get('n', 0) + 1; s['d'] = d", "", {"d": {"n": 2}}),
        ({"n": 5, "d": {"m": 1}}, "s['n'] = s['d']['m'] + s['n'] + s['d']['m']", "", {"n": 9, "d": {"m": 1}}),
        ({"d": {"n": 5, "m": 1}}, "s['d']['n'] = s['d']['m'] + s['d']['n']", "", {"d": {"n": 7, "m": 1}}),
        ({"d": {"n": 5, "m": 1}}, "s['d']['n'] = s['d']['m'] - s['d']['n']", "", {"d": {"n": -4, "m": 1}}),
        (
            {"d": {"now": {"n": 100}, "next": {"n": 0}}},
            "d = s['d']; d['now'] = d.pop('next'); d['now']['n'] += 1",
            "",
            {"d": {"now": {"n": 1}}},
        ),
        ({"l": [{"n": 1}, {"n": 1}]}, "s['l'][1]['n'] += 1", "", {"l": [{"n": 1}, {"n": 3}]}),
        ({"l": [{"n": 1}]}, "s['l'] = s['l'] + [0]", "", {"l": [{"n": 1}, 0, 0]}),
        (
            {"l": [{"id": 1, "n": 1}, {"id": 2, "n": 1}]},
            "del s['l'][0]; s['l'][0]['n'] += 1",
            "item = s['l'][1]; item['n'] += item['id']",
            {"l": [{"id": 2, "n": 4}]},
        ),
        ({}, "s.setdefault('l', []).append(1)", "", {"l": [1, 1]}),
        *(
            ({}, f"d = {{}}; s.setdefault('d', d); d['a'] = 1; {then}", "pass", {"d": after})
            for then, after in {
                "pass": {"a": 1},
                "s['d']['a'] = 2": {"a": 2},
                "s['d']['a'] = 2; d['a'] = 3": {"a": 3},
                "s['d']['a'] += 1": {"a": 2},
                "s['d']['a'] = s['d'].get('a', 0) + 1": {"a": 2},
                "del s['d']['a']": {},
                "s['d'].pop('a')": {},
                "s['d'].clear()": {},
            }.items()
        ),
        ({"d": {}}, "e = {}; s['d']['e'] = s['d'].get('e', e); e['a'] = 1", "", {"d": {"e": {"a": 1}}}),
        ({}, "s['l'] = s.get('l', []) + [1]", "", {"l": [1, 1]}),
        ({}, "l = s.get('l', []); l.append(1); s['l'] = l", "", {"l": [1, 1]}),
        ({}, "if 'l' not in s: s['l'] = []\ns['l'].append(1)", "", {"l": [1, 1]}),
        ({"l": [0]}, "s['l'] += [1]", "s['l'] = [*s['l'], 2]", {"l": [0, 1, 2]}),
        ({"l": [0]}, "s['l'] = [0, 1]", "", {"l": [0, 1]}),
        ({}, "if not s.get('l'): s['l'] = [1]", "", {"l": [1]}),
        ({"l": [0]}, "s['l'].append(1)", "s['l'].clear()", {"l": [1]}),
        ({"l": [0]}, "del s['l']", "s['l'].append(1)", {"l": [1]}),
        ({"l": [0]}, "s['l'].append(1)", "del s['l']", {}),
        ({"l": [0]}, "s['l'] = 'text'", "s['l'].append(1)", {"l": [0, 1]}),
        ({"d": {"x": 0}}, "s['d']['a'] = 1", "s['d']['b'] = 2; del s['d']['x']", {"d": {"a": 1, "b": 2}}),
        ({"d": {}}, "s['d'].setdefault('l', []).append(1)", "", {"d": {"l": [1, 1]}}),
        ({"d": {"x": 0}}, "s['d']['admin'] = True", "s['d']; s['d'] = {'x': 1}", {"d": {"x": 1}}),
        ({}, "s.setdefault('token', 'a')", "s.setdefault('token', 'b')", {"token": "a"}),
    ],
)
async def test_changes_are_merged_and_replacements_overwrite(
    in_memory: Store, before: dict[str, Any], first: str, second: str, after: dict[str, Any]
) -> None:
    """Two requests read the same session. Without `second`, both do the same."""
    id = await stored(in_memory, before, "ann")
    both = [await opened(in_memory, id) for _ in range(2)]
    for session, code in zip(both, (first, second or first), strict=True):
        exec(code, {"s": session})
        assert await session.save()
    assert await opened(in_memory, id) == after


async def test_changes_are_merged_at_the_limit_of_nesting(in_memory: Store) -> None:
    def deep(core: dict[str, int]) -> Any:
        return nested(LEVELS["dict"], LEVELS_MAX - 2, core)

    id = await stored(in_memory, {"a": deep({})})
    for name, session in [(name, await opened(in_memory, id)) for name in "xy"]:
        core = session["a"]
        while core:
            core = core["a"]
        core[name] = 1
        core["n"] = core.get("n", 0) + 1
        assert await session.save()
    assert (await opened(in_memory, id))["a"] == deep({"x": 1, "y": 1, "n": 2})


async def test_a_second_save_adds_only_what_is_new(in_memory: Store) -> None:
    id = await stored(in_memory, {"n": 0, "cart": []})
    one, other = await opened(in_memory, id), await opened(in_memory, id)
    cart = one["cart"]
    for number, session in enumerate((one, other, one, other, one)):
        session["n"] += 1
        (cart if session is one else session["cart"]).append(number)
        await session.save()
        await session.save()
    assert await opened(in_memory, id) == {"n": 5, "cart": [0, 1, 2, 3, 4]}


@pytest.mark.gate
async def test_50_requests_at_once_give_50_books(store: raftstate.AsyncClient) -> None:
    id, all_have_read = await stored(store, {}, "ann"), asyncio.Barrier(50)

    async def request() -> None:
        async with store.session(id) as session:
            await all_have_read.wait()
            session.setdefault("cart", []).append("book")
            session["n"] = session.get("n", 0) + 1
            session["user_id"] = 7

    await asyncio.gather(*(request() for _ in range(50)))
    assert await opened(store, id) == {"cart": ["book"] * 50, "n": 50, "user_id": 7}


async def test_numbers_and_sessions_pass_for_plain_ones(in_memory: Store) -> None:
    session = await opened(in_memory, await stored(in_memory, {"n": 7, "x": 0.5, "yes": True}))
    n, x = session["n"], session["x"]
    assert (session["yes"] is True, f"{n} {x!r}", json.dumps([n, x])) == (True, "7 0.5", "[7, 0.5]")
    assert codec.encode({n: [n, x]}) == codec.encode({7: [7, 0.5]})
    assert [type(pickle.loads(pickle.dumps(each))) for each in (n, x, session)] == [int, float, dict]
    assert copy.deepcopy(session) == json.loads(json.dumps(session)) == {"n": 7, "x": 0.5, "yes": True}


async def test_a_session_s_dicts_pass_for_plain_ones(in_memory: Store) -> None:
    plain = {"n": 7, "l": [{"x": 0.5}]}
    value = (await opened(in_memory, await stored(in_memory, {"d": plain})))["d"]
    value["n"] += 0
    assert (repr(value), json.dumps(value)) == (repr(plain), json.dumps(plain))
    assert msgspec.json.encode(value) == msgspec.json.encode(plain)
    assert codec.encode(value, is_typed=True) == codec.encode(plain)
    assert codec.add_notes(value, codec.encode(value)) == codec.encode(plain)
    for copied in pickle.loads(pickle.dumps(value)), copy.deepcopy(value):
        assert (copied, type(copied), type(copied["l"][0]), type(copied["n"])) == (plain, dict, dict, int)


async def test_a_request_writes_only_the_keys_that_it_has_changed(in_memory: Store) -> None:
    async with in_memory.session(await stored(in_memory, {"large": "x" * 1_000, "n": 1})) as session:
        session["n"] += len(session["large"])
    assert [row.value for row in in_memory.rows.values() if row.version > 1] == [codec.encode(1_001)]


# ---- deadlines


async def test_a_session_lives_for_keep_after_its_last_use(in_memory: Store, clock: Clock) -> None:
    id, revision = await stored(in_memory, {"a": 1}), in_memory.revision
    for step_ms, writes in ((3_600_000, 0), (1, 1), (14 * DAY_MS, 2), (14 * DAY_MS, 3)):
        clock.ms += step_ms
        async with in_memory.session(id) as session:
            assert session == {"a": 1}
        assert in_memory.revision - revision == writes
    clock.ms += 14 * DAY_MS
    assert [await each.save() async for each in in_memory.sessions()] == [True]  # that is no use
    clock.ms += 3_600_000
    assert not (await opened(in_memory, id)).stored
    assert [each async for each in in_memory.sessions()] == []


@pytest.mark.parametrize("late", ["pass", "s['a'] = 2", "s.log_in('ann')"])
async def test_a_late_request_does_not_bring_back_a_session_that_has_expired(
    in_memory: Store, clock: Clock, late: str
) -> None:
    id = await stored(in_memory, {"a": 1}, "ann", keep=60)
    session = await opened(in_memory, id, keep=60)
    clock.ms += DAY_MS
    assert [await each.end() async for each in in_memory.sessions(owner="ann")] == []
    exec(late, {"s": session})
    assert not await session.save()
    assert [each async for each in in_memory.sessions()] == []


async def test_a_long_request_saves_if_others_have_kept_the_session_alive(
    in_memory: Store, clock: Clock
) -> None:
    id = await stored(in_memory, {"a": 1}, "ann", keep=60)
    session = await opened(in_memory, id, keep=60)
    for _ in range(2):
        clock.ms += 50_000
        await (await opened(in_memory, id, keep=60)).save()
    session["a"] = 2
    assert await session.save()
    assert await opened(in_memory, id) == {"a": 2}


async def test_a_shorter_keep_counts_from_the_next_use(in_memory: Store, clock: Clock) -> None:
    async with in_memory.session(await stored(in_memory, {"a": 1}), keep=timedelta(seconds=100)) as session:
        pass
    assert session.expires_at - session.used_at == timedelta(seconds=101)


async def test_new_sessions_and_upkeep_clear_expired_ones(in_memory: Store, clock: Clock) -> None:
    for _ in range(10):
        await stored(in_memory, {"a": 1}, "ann", keep=60)
    clock.ms += DAY_MS
    assert [each async for each in in_memory.sessions(owner="ann")] == []
    id = await stored(in_memory, {"b": 2})
    assert await clear_sessions(in_memory, None) == 8
    assert await in_memory.session(id).end()
    assert in_memory.rows == {}


# ---- migrations


def rename(values: dict[str, Any]) -> dict[str, Any]:
    values["cart"] = values.pop("basket")
    return values


async def test_a_session_is_migrated_once_however_many_requests_meet(in_memory: Store) -> None:
    id = await stored(in_memory, {"basket": ["pen"]})
    old = await opened(in_memory, id)
    new = [await opened(in_memory, id, migrations=[rename]) for _ in range(3)]
    assert await new[0].save()
    old["basket"].append("ink")
    assert await old.save()  # a request that only reads has left the old form
    for session in new:
        session["cart"].append("book")
    assert await asyncio.gather(*(session.save() for session in new)) == [True] * 3
    assert await opened(in_memory, id) == {"cart": ["pen", "ink", "book", "book", "book"]}
    old["basket"].append("late")
    with pytest.raises(FailedPreconditionError, match="through 1 migrations, and here there are 0"):
        await old.save()
    with pytest.raises(FailedPreconditionError, match="later version"):
        await opened(in_memory, id, migrations=[])


async def test_a_new_session_needs_no_migration(in_memory: Store) -> None:
    id = await stored(in_memory, {"cart": []}, migrations=[rename])
    assert await opened(in_memory, id, migrations=[rename]) == {"cart": []}
    with pytest.raises(InvalidArgumentError, match="must return a dict, got None"):
        await opened(in_memory, id, migrations=[rename, lambda _: None])


# ---- wrong use, and other kinds of clients


@pytest.mark.parametrize(
    ("use", "said"),
    [
        (lambda in_memory, _: in_memory.session(b"id"), "text of its cookie"),
        (lambda in_memory, _: in_memory.session(keep=0), "keep must be"),
        (lambda in_memory, _: in_memory.session(keep=float("inf")), "keep must be"),
        (lambda in_memory, _: in_memory.session(migrations=rename), "list of functions"),
        (lambda _, session: session.log_in(7), "owner must be a str"),
        (lambda _, session: session.update({b"a": 1}), "key of a session must be a number, or a str"),
        (lambda _, session: session.setdefault("k" * 401), "up to 400 bytes"),
        (lambda _, session: session.setdefault("\0" * 201), "up to 400 bytes"),
        (lambda _, session: session.setdefault("tags", {1}), r"session\['tags'\]"),
    ],
)
async def test_wrong_arguments_are_explained(in_memory: Store, use: Callable[..., Any], said: str) -> None:
    session = await opened(in_memory, None)
    with pytest.raises(InvalidArgumentError, match=said):
        use(in_memory, session)


async def test_a_session_that_was_not_read_does_not_pass_for_an_empty_one(in_memory: Store) -> None:
    with pytest.raises(FailedPreconditionError, match="not read yet"):
        in_memory.session("id").get("cart")


def test_threads_use_sessions_alone_and_together_with_other_models(url: str, clock: Clock) -> None:
    with raftstate.connect(url, timeout=60) as store:
        with store.session(None) as session:
            session["n"] = 0
            session.log_in("ann")
        attempts = []

        def order(t: raftstate.Together, fails: bool) -> None:
            with t.session(session.id) as inner:
                inner["n"] += 1
            t.conversation("c").append(inner["n"])
            attempts.append(fails)
            if len(attempts) == 1:
                with store.session(session.id) as other:
                    other["n"] += 10
            if fails:
                raise KeyError

        store.together(lambda t: order(t, False))
        with pytest.raises(KeyError):
            store.together(lambda t: order(t, True))
        assert [message.content for message in store.conversation("c").messages()] == [11]
        assert list(store.sessions(owner="ann")) == [{"n": 11}]
        assert store.together(lambda t: [each.end() for each in t.sessions(owner="ann")]) == [True]
        with store.session(session.id, keep=1) as session:
            session["a"] = 1
        clock.ms += DAY_MS
        assert store.upkeep()["sessions"] == 1


@pytest.mark.parametrize(
    ("start", "saves", "merged"),
    [
        ("abc", ["bc", "ac"], "c"),
        ("abc", ["bc", "ac", "ab"], ""),
        ("aab", ["ab", "ab"], "ab"),  # a double click
        ("aab", ["ab", "aa"], "a"),
        ("ab", ["b", "abc", "a"], "c"),
        ("ab", ["a", "bc"], "c"),
        ("abc", ["ac", "cba"], "ca"),
        ("ab", ["aB", "b"], "B"),
        ("ab", ["aB", "a"], "a"),  # an edit doesn't bring a removed item back
        ("ab", ["Ab", "aB"], "aB"),
    ],
)
async def test_a_removed_item_does_not_return(
    in_memory: Store, start: str, saves: list[str], merged: str
) -> None:
    def cart(names: str) -> list[dict[str, str]]:
        return [{"name": name} for name in names]

    id = await stored(in_memory, {"cart": cart(start)})
    for session, names in [(await opened(in_memory, id), each) for each in saves]:
        session["cart"][:] = cart(names)
        assert await session.save()
    assert await opened(in_memory, id) == {"cart": cart(merged)}
