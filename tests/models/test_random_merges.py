"""Compares the merges of workflows and sessions with an oracle that knows what each side has done."""

from __future__ import annotations

import copy
import random
from collections import Counter
from typing import Any

from raftstate.client.api.models.models import ModelCalls
from raftstate.models.codec.diff import merge
from tests.models.memory_store import MemoryStore

PLACES = [(outer, *inner) for outer in "ab" for inner in ((), ("x",), ("x", "y"))]
"""The paths of dicts."""


class Store(MemoryStore, ModelCalls):
    pass


async def opened(store: Store, id: str) -> Any:
    return await store.session(id).__aenter__()


def at(state: Any, place: tuple[str, ...]) -> Any:
    for key in place:
        state = state.setdefault(key, {})
    return state


def test_a_workflow_s_merge_has_each_change_or_reports_it() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        base: dict[str, Any] = {}
        for place in PLACES:
            at(base, place).update(n=rng.randrange(3), set=rng.sample(range(5), 2))
        sides = copy.deepcopy(base), copy.deepcopy(base)
        expected, undecided = copy.deepcopy(base), set()
        for place in PLACES:
            added = [rng.choice((0, 1, 1, -2)) for _ in sides]
            toggled = [set(rng.sample(range(5), rng.randrange(3))) for _ in sides]
            for side, number, elements in zip(sides, added, toggled, strict=True):
                at(side, place)["n"] += number
                at(side, place)["set"] = sorted(set(at(side, place)["set"]) ^ elements)
            is_counter = place[0] == "a" or len(place) == 2
            if added[0] == added[1] != 0 and not is_counter:
                undecided.add((*place, "n"))
                added.pop()
            at(expected, place)["n"] += sum(added)
            at(expected, place)["set"] = sorted(set(at(base, place)["set"]) ^ (toggled[0] | toggled[1]))
        sets = [(*place, "set") for place in PLACES]
        state, left = merge(base, *sides, counters=[("a",), (..., "x", "n")], sets=sets)
        for place in PLACES:
            at(state, place)["set"].sort()
        assert (state, {each.path for each in left}) == (expected, undecided), seed


async def test_concurrent_requests_of_a_session_act_as_if_each_ran_at_its_save() -> None:
    for seed in range(60):
        rng = random.Random(seed)
        store = Store()
        async with store.session() as first:
            first["cart"] = [{"id": number, "n": 0} for number in range(3)]
        id = first.id
        requests = [(await opened(store, id), []) for _ in range(3)]
        numbers, cart = Counter[Any](), Counter[Any]()
        for step in range(1, 40):
            session, done = rng.choice(requests)
            place, amount, choice = rng.choice(PLACES), rng.randint(1, 3), rng.random()
            if choice < 0.45:
                at(session, place)["n"] = at(session, place).get("n", 0) + amount
                done.append((numbers, place, amount, False))
            elif choice < 0.55:
                at(session, place)["n"] = 1_000 * step
                done.append((numbers, place, 1_000 * step, True))
            elif choice < 0.7:
                item = rng.choice(session["cart"][:3])
                item["n"] += amount
                done.append((cart, item["id"], amount, False))
            elif choice < 0.75:
                session["cart"].append({"id": 10 + step, "n": 1})
                done.append((cart, 10 + step, 1, False))
            else:
                assert await session.save()
                for oracle, key, number, replaces in done:
                    oracle[key] = number + (0 if replaces else oracle[key])
                done.clear()
                saved = await opened(store, id)
                assert Counter({place: at(saved, place).get("n", 0) for place in PLACES}) == numbers, seed
                assert Counter({item["id"]: item["n"] for item in saved["cart"]}) == cart, seed
