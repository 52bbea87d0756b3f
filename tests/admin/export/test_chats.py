"""The chats of OpenAI's agents, Claude's agent SDK and Pydantic AI in exports."""

from __future__ import annotations

import asyncio
import itertools
import json
import subprocess
import sys
from typing import Any

import pytest

import raftstate
from raftstate.admin.export.sharing import SharingStore
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.admin.export.conftest import Place
from tests.support.etcd_server import EtcdServer, needs_etcd

pytestmark = pytest.mark.gate

LONG, LIKE_A_HASH = "long " * 50, "$hash:0a"
KINDS = {"openai session": 2, "claude transcript": 2, "pydantic-ai conversation": 2}


@pytest.fixture(autouse=True)
def _keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("tests"))


class Chats:
    """The chats of one person, through the frameworks' stores."""

    def __init__(self, place: Place, owner: str) -> None:
        for framework in ("agents", "claude_agent_sdk", "pydantic_ai"):
            pytest.importorskip(framework)
        from raftstate.integrations import claude_agent_sdk, openai_agents, pydantic_ai

        store, self.owner, self.run = place.store, owner, place.store._run
        names = (LONG + owner, LIKE_A_HASH + owner.encode().hex())
        self.sessions = [openai_agents.RaftSession(name, store, owner=owner) for name in names]
        self.claude = claude_agent_sdk.RaftSessionStore(store._async, owner=owner)
        self.keys = [{"project_key": LONG, "session_id": owner} | more for more in ({}, {"subpath": LONG})]
        self.pydantic = pydantic_ai.RaftConversationStore(store._async, owner=owner)

    def fill(self, size_bytes: int = 0) -> Chats:
        from pydantic_ai import Agent
        from pydantic_ai.models.test import TestModel

        text, run, id = f"{self.owner} asks", self.run, self.owner
        items = [
            {"uuid": "1", "text": text},
            {"a": "x" * size_bytes},
            {"a": "\ud83d"},
            {"a": 1 << 70},
            {"$bytes": 1},
        ]
        for session, key, added in zip(self.sessions, self.keys, (items, items[:1]), strict=True):
            run(session.add_items(added))
            run(session.add_items([{"last": True}]))
            run(self.claude.append(key, added))
        agent = Agent(TestModel())
        run(self.pydantic.save(asyncio.run(agent.run(text + "x" * size_bytes, conversation_id=id))))
        for turn in range(2):
            run(self.pydantic.save(asyncio.run(agent.run("more", conversation=run(self.pydantic.load(id))))))
            if not turn:
                run(self.pydantic.fork(id, new_conversation_id=f"fork of {id}"))
                record = run(self.pydantic.read_record(id))
                run(self.pydantic.branch(id, at=2, expected_revision=record.revision))
        return self

    def read(self) -> list[Any]:
        records = self.run(self.pydantic.read_records())
        reads = (
            *(session.get_items() for session in self.sessions),
            *map(self.claude.load, self.keys),
            self.claude.list_session_summaries(LONG),
            self.claude.list_subkeys(self.keys[0]),
            *(self.pydantic.read_history(end) for each in records for end in (each.head_id, *each.branches)),
        )
        return [records, *map(self.run, reads)]

    def delete(self) -> None:
        for session in self.sessions:
            self.run(session.clear_session())
        self.run(self.claude.delete(self.keys[0]))
        for record in self.run(self.pydantic.read_records()):
            assert len(self.run(self.pydantic.load(record.conversation_id)).messages) == 4
            self.run(self.pydantic.delete(record.conversation_id))


def all_are(outcome: str) -> dict[str, dict[str, int]]:
    return {kind: {outcome: count} for kind, count in KINDS.items()}


def test_a_persons_export_has_her_chats_and_an_import_brings_them_back(source: Place, target: Place) -> None:
    ann, copy = Chats(source, "ann").fill(), Chats(target, "ann")
    Chats(source, "bob").fill()
    lines = source.export("--owner", "ann")
    assert (json.dumps(lines).count("ann asks"), json.dumps(lines).count("bob")) == (6, 0)
    assert target.take(lines) == all_are("imported")
    assert copy.read() == ann.read()
    assert target.export("--owner", "ann") == lines
    assert {row.owner for row in target.store.scan()} == {"ann"}

    edited = json.loads(json.dumps(lines).replace("ann asks", "edited"))
    assert target.take(lines) == target.take(edited) == all_are("present")
    assert target.take(edited, "--replace") == all_are("replaced")
    assert target.export("--owner", "ann") == edited
    for kind in ("openai", "claude", "pydantic"):
        his = [each | {"owner": "bob"} if "owner" in each else each for each in lines if kind in each["type"]]
        assert "it belongs to 'ann'" in target.attempt(his, "--replace").err
    copy.delete()
    assert [*target.store.scan()] == []


def test_an_export_of_all_models_has_the_chats(source: Place) -> None:
    Chats(source, "ann").fill()
    lines = source.export("--owner", "ann")
    assert source.export("--model", "keys") == source.export("--owner", "ann", "--no-chats") == []
    assert source.export() == source.export("--chats") == source.export("--model", "chats") == lines
    named = source.export("--model", "chats", "--name", LONG + "ann")
    assert [each["type"] for each in named] == ["openai session", *6 * ["openai item"]]
    assert "OpenAI Agents SDK." in source.run("export", "-", "--no-chats").err
    assert "Left out" not in source.run("export", "-", "--owner", "ann").err


def test_an_interrupted_import_is_completed_by_the_next(source: Place, target: Place) -> None:
    ann, copy = Chats(source, "ann").fill(1_100_000), Chats(target, "ann")
    lines, commit = source.export("--owner", "ann"), SharingStore._commit
    for limit in itertools.count(1, 2):
        numbers = itertools.count()

        async def failing(*arguments: Any, numbers: Any = numbers, limit: int = limit) -> Any:
            if next(numbers) >= limit:
                raise raftstate.NoLeaderError("the store is down")
            return await commit(*arguments)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SharingStore, "_commit", failing)
            if target.attempt(lines).code == 0:
                break
        target.take(lines)
        assert copy.read() == ann.read(), limit
        copy.delete()
        assert [row.key for row in target.store.scan()] == [], limit
    assert limit > sum(KINDS.values())


def test_bad_chats_are_refused_before_anything_is_stored(target: Place) -> None:
    session = {"type": "openai session", "name": "a"}
    transcript = {"type": "claude transcript", "name": "a", "project": "p", "subpath": "s", "summary": {}}
    said = {"type": "claude entry", "of": "a", "entry": {"uuid": "1"}}
    chat = {"type": "pydantic-ai conversation", "name": "a", "record": {"revision": "1", "head_id": "e"}}
    entry = {"type": "pydantic-ai entry", "of": "a", "id": "e", "entry": {}}
    for error, lines in {
        "only JSON": [session, {"type": "openai item", "of": "a", "item": {"$bytes": "AP8="}}],
        "no entry;": [transcript],
        "summary needs": [transcript | {"subpath": None}, said],
        "occurs twice": [transcript, said, said],
        "only JSON objects": [transcript, said | {"entry": 1}],
        "record is not valid": [chat | {"record": {}}],
        "'e' is missing": [chat],
        "'f' is missing or unused": [chat, entry, entry | {"id": "f"}],
        "no entry above": [chat, entry | {"parent_id": "e"}],
    }.items():
        assert error in target.attempt([{"type": "key", "name": "k", "value": "v"}, *lines]).err
    assert [*target.store.scan()] == []


@needs_etcd
@pytest.mark.processes
@pytest.mark.parametrize(("count", "is_branched"), [(60, True), (2_900, False)])
def test_a_chat_stays_if_its_replacement_is_too_large_for_the_store(tmp_path, run, count, is_branched):
    def chat(count):
        ends = [f"e{n}" for n in range(count)] if is_branched else []
        record = {"revision": "1", "head_id": str(count - 1), "branches": ends}
        links = [(str(n), str(n - 1) if n else None) for n in range(count)] + [(id, id[1:]) for id in ends]
        entry = {"type": "pydantic-ai entry", "of": "a", "entry": {}}
        entries = [entry | {"id": id, "parent_id": parent} for id, parent in links]
        return [{"type": "pydantic-ai conversation", "name": "a", "record": record}, *entries]

    with EtcdServer(tmp_path, options={"max-txn-ops": "56"}) as etcd, raftstate.connect(etcd.url) as store:
        target = Place(etcd.url, store, run, tmp_path)
        target.take(chat(1))
        assert target.take(chat(2), "--replace") == {"pydantic-ai conversation": {"replaced": 1}}
        before = target.export("--chats")
        assert "--max-txn-ops" in target.attempt(chat(count), "--replace").err
        assert target.export("--chats") == before


def test_the_commands_need_no_framework() -> None:
    code = "import sys, raftstate.cli.models.export; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert not {"agents", "claude_agent_sdk", "pydantic_ai"} & {*loaded.split()}
