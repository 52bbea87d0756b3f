"""Starts a store of each engine with small settings, and measures its rows and files from outside."""

from __future__ import annotations

import os
import re
import sqlite3
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from typing_extensions import override

import raftstate
from chaos import postgres_server
from chaos.years import probe
from chaos.years.small import KEEP_S, LOG_MARGIN_BYTES, LOG_MARGIN_ENTRIES, RETENTION_S, TIMEOUT_S
from raftstate.admin.local_directory import load_node_settings
from raftstate.config.owner_token import read_owner_token
from raftstate.supervisor import LocalCluster

START_S = 120


class Store:
    """A running store, which ends with the `stack`."""

    url: str

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder

    @staticmethod
    def obstacle() -> str:
        """Return why this machine can't run the store; empty: it can."""
        return ""

    def figures(self) -> dict[str, int]:
        """Return the figures that no process of the store tells in its census."""
        raise NotImplementedError

    def has_swept(self, revision: int) -> bool:
        """Return whether the history before a compacted revision is deleted. A node does that at once."""
        return True

    def age_sessions(self) -> None:
        """Let the sessions of killed programs end soon, if a client can't ask for short ones."""


class Nodes(Store):
    """Three nodes that also serve etcd's API."""

    tls: Path | None = None

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        serve = [
            "env",
            f"RAFTSTATE_CLUSTER__HISTORY_RETENTION_S={RETENTION_S}",
            f"RAFTSTATE_LOG_MARGIN_ENTRIES={LOG_MARGIN_ENTRIES}",
            *probe.command(folder / "probes", probe.NODE),
            "serve",
        ]
        self.cluster = LocalCluster(folder / "nodes", port=0, command=serve, etcd="json", tls=self.tls)
        self.cluster.start(timeout_s=START_S)
        stack.callback(self.cluster.stop)
        self.cluster.wait_for_leader(timeout_s=START_S)
        self.url = self.cluster.url
        self.names = [node.name for node in self.cluster.nodes]
        """The founders. Other members come and go."""

    def add_administrator(self) -> str:
        """Close the cluster to all but its users. Return the token of the first."""
        node = self.cluster.nodes[0]
        token = read_owner_token(load_node_settings(node.data).data_path)
        with raftstate.connect(node.endpoint, timeout=TIMEOUT_S, tls=self.tls, token=token) as owner:
            return owner.add_user("root", roles=["admin"])

    def figures(self) -> dict[str, int]:
        """Return the files of all nodes together."""
        return _node_files(*(self.cluster.node(name).data for name in self.names))


class SecureNodes(Nodes):
    """Three nodes with TLS."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        for words in (["init"], ["issue", "node", "--host", "127.0.0.1"]):
            command = [sys.executable, "-m", "raftstate", "certs", *words, "--dir", str(folder / "certs")]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        self.tls = folder / "certs" / "node"
        super().__init__(folder, stack)


class Folder(Store):
    """An embedded store."""

    margin = f"log_margin_entries = {LOG_MARGIN_ENTRIES}"

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        self.url = f"embedded:{folder / 'store'}"
        raftstate.connect(self.url, timeout=TIMEOUT_S).close()
        file = folder / "store" / "node.toml"
        text = re.sub(r"(?m)^history_retention_s.*\n", "", file.read_text())
        text = text.replace("[cluster]\n", f"[cluster]\nhistory_retention_s = {RETENTION_S}\n")
        file.write_text(f"{self.margin}\n{text}")

    def figures(self) -> dict[str, int]:
        """Return the folder's files."""
        return _node_files(self.folder / "store")


class FolderByBytes(Folder):
    """An embedded store whose log is limited by its bytes, and not by its entries."""

    margin = f"log_margin_bytes = {LOG_MARGIN_BYTES}"


class _Database(Store):
    schema = ""

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement, and return its rows."""
        raise NotImplementedError

    def _create(self) -> None:
        with raftstate.connect(self.url, timeout=TIMEOUT_S) as store:
            store.put("first", b"")
            store.delete("first")

    def _rows(self, tables: list[str]) -> dict[str, int]:
        counts = ", ".join(f"(select count(*) from {self.schema}{table})" for table in tables)
        rows = dict(zip(tables, self.query(f"select {counts}")[0], strict=True))
        rows["log"] -= rows.pop("keys")  # the keys have figures of their own; each has its newest change
        return {f"rows in {table}": count for table, count in rows.items()}

    @override
    def has_swept(self, revision: int) -> bool:
        return self.query(f"select swept from {self.schema}meta")[0][0] >= revision


class Sqlite(_Database):
    """A SQLite file."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        self.url = f"sqlite:///{folder / 'store.db'}"
        self._create()
        self.query(f"update meta set retention_s = {RETENTION_S}")

    @override
    def query(self, statement: str) -> list[tuple[Any, ...]]:
        with closing(sqlite3.connect(self.folder / "store.db", timeout=TIMEOUT_S)) as db, db:
            return db.execute(statement).fetchall()

    @override
    def figures(self) -> dict[str, int]:
        """Return the rows of each table, and the size of each file."""
        tables = [name for (name,) in self.query("select name from sqlite_master where type = 'table'")]
        sizes = file_sizes(self.folder.glob("store.db*"))
        named = {f"bytes in {file.name}": size for file, size in sizes.items()}
        return self._rows(tables) | named | {"files": len(sizes)}


class Postgres(_Database):
    """A PostgreSQL server of its own."""

    schema = "raftstate."

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        # The server may run as another user, who can't enter the part's folder.
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-chaos-")))
        self.url = stack.enter_context(postgres_server.Postgres(data, autovacuum_naptime=1)).admin_url
        self._create()
        self.query(f"update raftstate.meta set retention = '{RETENTION_S} s' returning 1")

    @staticmethod
    @override
    def obstacle() -> str:
        if find_spec("psycopg") is None:
            return "psycopg is not installed; run `make setup PART=all`"
        return "" if postgres_server.find_programs() else "PostgreSQL is not installed"

    @override
    def query(self, statement: str) -> list[tuple[Any, ...]]:
        import psycopg

        with psycopg.connect(self.url, autocommit=True) as connection:
            return connection.execute(statement.encode()).fetchall()

    @override
    def figures(self) -> dict[str, int]:
        """Return the rows and the size of each table, and the server's connections."""
        sizes = dict(
            self.query(
                "select relname, pg_total_relation_size(oid) from pg_class"
                " where relnamespace = 'raftstate'::regnamespace and relkind = 'r'"
            )
        )
        [(connections,)] = self.query("select count(*) from pg_stat_activity where client_port > 0")
        named = {f"bytes in {table}": size for table, size in sizes.items()}
        return self._rows(list(sizes)) | named | {"connections": connections}

    @override
    def age_sessions(self) -> None:
        """Make the sessions that are not in use look ten minutes older."""
        self.query(
            "update raftstate.sessions set used_at = used_at - interval '10 min'"
            f" where used_at < now() - interval '{KEEP_S} s' returning 1"
        )


def file_sizes(paths: Iterable[Path]) -> dict[Path, int]:
    """Return the space that each file takes on its disk. Files that vanish meanwhile are left out."""
    sizes = {}
    for path in paths:
        with suppress(FileNotFoundError):
            sizes[path] = path.stat().st_blocks * 512
    return sizes


def files_below(folder: Path) -> list[Path]:
    """Return all files and folders below a folder, which may change meanwhile."""
    return [Path(parent, name) for parent, folders, files in os.walk(folder) for name in folders + files]


def _node_files(*folders: Path) -> dict[str, int]:
    figures: Counter[str] = Counter()
    for path, size in file_sizes(path for folder in folders for path in files_below(folder)).items():
        figures["files"] += 1
        if path.name == "data.mdb":
            figures[f"bytes in the {path.parent.name.partition('-')[0]} file"] += size
        elif path.name != "node.log":  # this is the node's output, which its supervisor rotates
            figures["bytes in other files"] += size
    return figures
