"""The command, from the start of its process to the end."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from bench import etcd_members
from bench.features.feature import Call, Feature, Peer, Sizes, on
from bench.features.stage import TIMEOUT_S, Stage
from chaos.errors import UnavailableError
from raftstate import AsyncClient

EXPORTED = Sizes("jobs and as many messages", 20, 20)
_PER_CHAT = 10


def _execute(*words: object, environment: Mapping[str, str] | None = None) -> None:
    command = [*map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    if done.returncode:
        raise UnavailableError(f"`{' '.join(command[:4])}` has failed: {done.stderr.strip()}")


def _raftstate(url: str, *words: object) -> None:
    others = {name: value for name, value in os.environ.items() if not name.startswith("RAFTSTATE_")}
    # An installed command has its bytecode. Here the first call writes it.
    own = {"RAFTSTATE_URL": url, "PYTHONDONTWRITEBYTECODE": ""}
    _execute(sys.executable, "-m", "raftstate", *words, environment=others | own)


def _command(name: str, ours: str, etcdctls: str) -> Feature:
    def prepare(stage: Stage) -> Call:
        stage.store.put("key", b"value")
        return Call(partial(_raftstate, stage.url, *ours.split()))

    def prepare_etcdctl(stage: Stage) -> Call:
        words = "etcdctl", f"--endpoints={stage.servers.etcd_address}", *etcdctls.split()
        return Call(partial(_execute, *words, environment=etcd_members.environment()))

    peers = on(Peer("etcdctl", prepare_etcdctl), "nodes")
    return Feature(f"command.{name}", f"`raftstate {ours}`", prepare, peers, interface="command")


def _exported(stage: Stage) -> Path:
    """Fill the store with jobs and chats, and return its export."""
    texts = stage.texts(stage.size, 40)

    async def add(store: AsyncClient, chat: int) -> None:
        owner = f"owner {chat}"
        for number in range(chat * _PER_CHAT, (chat + 1) * _PER_CHAT):
            message = {"role": "user", "content": texts[number]}
            await store.conversation(f"chat {chat}", owner=owner).append(message)
            await store.queue("mail").add({"number": number}, owner=owner, labels={"order": str(number)})

    stage.fill(add, range(stage.size // _PER_CHAT))
    stage.run(stage.async_store.close())  # the command then opens a folder itself, as it usually does
    file = stage.servers.new_folder() / "export.jsonl"
    _export_to(stage, file)
    return file


def _export_to(stage: Stage, file: Path) -> None:
    _raftstate(stage.url, "export", file, "--overwrite", "--timeout", TIMEOUT_S)


def _export(stage: Stage) -> Call:
    return Call(partial(_export_to, stage, stage.once(_exported)))


def _import(stage: Stage) -> Call:
    file = stage.once(_exported)
    return Call(
        lambda: _raftstate(stage.servers.new_url(stage.engine), "import", file, "--timeout", TIMEOUT_S)
    )


def _dump(stage: Stage) -> Call:
    """Put the same data into two tables, and return the call that dumps them."""
    db = stage.postgres()
    texts = stage.texts(stage.size, 40)
    tables = {
        f"{stage.name}_jobs": [{"number": number} for number in range(len(texts))],
        f"{stage.name}_messages": [{"role": "user", "content": text} for text in texts],
    }
    for table, values in tables.items():
        db.execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, owner text, data jsonb)")
        db.execute(f"CREATE INDEX ON {table} (owner)")
        with db.cursor().copy(f"COPY {table} FROM STDIN") as copy:
            for number, value in enumerate(values):
                copy.write_row((number, f"owner {number // _PER_CHAT}", json.dumps(value)))
    return _postgres_program(
        stage, "pg_dump", "--format=custom", f"--table={stage.name}_*", f"--file={stage.name}"
    )


def _restore(stage: Stage) -> Call:
    stage.once(_dump).run()
    return _postgres_program(stage, "pg_restore", "--clean", stage.name)


def _postgres_program(stage: Stage, program: str, *arguments: str) -> Call:
    server = stage.servers.postgres
    target = "--host=127.0.0.1", f"--port={server.port}", "--username=admin", "--dbname=postgres"
    return Call(partial(server.run, program, *target, *arguments))


_PG_DUMP = Peer("floor: pg_dump", lambda stage: stage.once(_dump))
_PG_RESTORE = Peer("floor: pg_restore", _restore)

FEATURES = (
    _command("help", "--help", "--help"),
    _command("get", "get key", "get key"),
    _command("put", "put key value", "put key value"),
    _command("status", "status", "endpoint status --cluster"),
    Feature("transfer.export", "`raftstate export`", _export, on(_PG_DUMP, "folder"), EXPORTED, "command"),
    Feature("transfer.import", "`raftstate import`", _import, on(_PG_RESTORE, "folder"), EXPORTED, "command"),
)
