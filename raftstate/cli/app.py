"""The list of commands. Each is imported when it runs, and the help imports none."""

from __future__ import annotations

from typing import NamedTuple

import click

import raftstate
from raftstate.cli._shared.group import Group


class Entry(NamedTuple):
    """Where a command is defined, and its line in the help."""

    import_path: str
    summary: str


TASKS = {
    "Get started": {
        "dev": Entry("run.dev:dev", "Run a local cluster."),
        "demo": Entry("run.demo:demo", "Kill a workflow's leader and worker, and lose nothing."),
        "status": Entry("cluster.status:status", "Say whether the cluster serves, and show every node."),
        "ui": Entry("run.ui:ui", "Serve the web UI and its JSON API."),
    },
    "Read and write keys": {
        "put": Entry("data.kv:put", "Store a value under a key."),
        "get": Entry("data.kv:get", "Print the value of a key."),
        "delete": Entry("data.kv:delete", "Delete a key, a range, or all keys with a prefix."),
        "range": Entry("data.kv:range_", "Print the pairs of a range."),
        "scan": Entry("data.txn:scan", "Print a range of any size, as it was at one revision."),
        "txn": Entry("data.txn:txn", "Check conditions and run operations in one step."),
        "watch": Entry("data.watch:watch", "Print each change to the keys with a prefix."),
        "counter": Entry("data.counter:app", "Read a counter, add to it, or set it."),
        "lease": Entry("data.lease:app", "Manage leases, whose keys end with them."),
        "lock": Entry("data.lock:lock", "Hold a lock while a command runs."),
    },
    "Work with jobs, workflows and agents": {
        "queue": Entry("models.queue:app", "Look at jobs, step in, and run workers."),
        "workflow": Entry("models.workflow:app", "Inspect workflows, and restore checkpoints."),
        "agent": Entry("models.agent:app", "Look at agents, and send them events."),
        "conversation": Entry("models.conversation:app", "Read and erase conversations."),
        "thread": Entry("models.thread:app", "Inspect the threads of LangGraph."),
        "memory": Entry("models.memory:app", "Read, search and change an owner's memories."),
        "session": Entry("models.session:app", "List and end web sessions."),
        "mcp": Entry("run.mcp:mcp", "Serve a journal and a memory over MCP."),
        "upkeep": Entry("models.upkeep:upkeep", "Delete everything whose `keep` time has run out."),
    },
    "Run a store": {
        "serve": Entry("run.serve:serve", "Run one node."),
        "member": Entry("cluster.member:app", "Show and change the cluster's members."),
        "may-stop": Entry("cluster.may_stop:may_stop", "Wait until a node may stop."),
        "transfer-leader": Entry("cluster.leader:transfer_leader", "Hand leadership to another voter."),
        "compact": Entry("data.txn:compact", "Forget the history before a revision."),
        "defragment": Entry("cluster.erase:defragment", "Free the unused space in a node's files."),
        "schema": Entry("cluster.schema:schema", "Print the SQL that makes a store in PostgreSQL."),
    },
    "Back up and move data": {
        "backup": Entry("cluster.backup:backup", "Back up a store while it runs."),
        "restore": Entry("cluster.restore:restore", "Make a cluster from a backup, or copy keys from it."),
        "export": Entry("models.export:export", "Write jobs, chats and other data as JSON Lines."),
        "import": Entry("models.export:import_", "Load a file that `export` has written."),
    },
    "Protect data": {
        "certs": Entry("cluster.certs:app", "Make certificates for TLS."),
        "user": Entry("cluster.user:app", "Manage users: who may call the cluster."),
        "role": Entry("cluster.user:roles", "Manage roles: what their users may do."),
        "keys": Entry("cluster.keys:app", "Encrypt a store, rotate its keys, and forget owners."),
        "erase": Entry("cluster.erase:erase", "Delete a key and its history from every file."),
    },
    "Diagnose and repair": {
        "doctor": Entry("cluster.doctor:doctor", "Check a machine, a disk and a cluster; say what to do."),
        "lag": Entry("cluster.lag:lag", "Measure how soon each node shows a write."),
        "check": Entry("cluster.offline:check", "Check the directory of a stopped node."),
        "trust": Entry("cluster.offline:trust", "Clear a node's mark of damage, if its data are intact."),
        "recover": Entry("cluster.offline:recover", "Salvage a damaged store, or go on with one node."),
    },
}
"""The commands, under the headings and in the order of the help."""


class _Tasks(Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            advice = "Options come after the command's name."
            raise click.UsageError(f"{error.format_message()} {advice}", ctx) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))
        for task, commands in TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), entry.summary) for name, entry in commands.items()])


def _show_version(context: click.Context, parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        click.echo(f"raftstate {raftstate.__version__}")
        context.exit()


app = _Tasks(
    "raftstate",
    "A replicated state store for Python programs that must not forget.",
    {name: entry.import_path for commands in TASKS.values() for name, entry in commands.items()},
    epilog="Commands that use a cluster take its address from --url (after the command's name) or from"
    " RAFTSTATE_URL. Exit codes: 0 success; 1 refused, and so not applied, or failed; 2 wrong usage,"
    " argument or setting; 3 a write was sent, and its outcome is unknown; 4 no leader or no node answered"
    " in time.",
    params=[
        click.Option(
            ["--version"], is_flag=True, expose_value=False, callback=_show_version, help="Print the version."
        )
    ],
    context_settings={"max_content_width": 120},
)
