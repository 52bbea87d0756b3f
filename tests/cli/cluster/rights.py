"""Each command with the rights that it needs, and the data on which it runs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import raftstate
from tests.support import threads

READ, WRITE = "r k/", "w k/"
READ_WORKFLOWS, WRITE_WORKFLOWS = r"r \x07workflow", r"w \x07workflow"
READ_CHATS, WRITE_CHATS = r"r \x07conversation", r"w \x07conversation"
READ_LOGS, WRITE_LOGS = r"r \x07log\x00", r"w \x07log\x00"
READ_MAIL, WRITE_MAIL = r"r \x07queue\x00\x07mail\x00", r"w \x07queue\x00\x07mail\x00"
READ_AGENTS, WRITE_AGENTS = r"r \x07agent\x00", r"w \x07agent\x00"
READ_THREADS = r"r \x07graph\x00"
READ_SESSIONS, WRITE_SESSIONS = r"r \x07web session\x00", r"w \x07web session\x00"
READ_ANN, WRITE_ANN = r"r \x07memory\x00\x07ann\x00", r"w \x07memory\x00\x07ann\x00"
WRITE_WITHOUT_A_RIGHT = ("lease grant 60", "upkeep")


CHANGE_AGENTS = READ_AGENTS, WRITE_AGENTS, READ_LOGS, WRITE_LOGS


class Row(NamedTuple):
    """A command and all rights that it needs. Without `needs`, every user may run it. `says`: the refusal."""

    arguments: str
    needs: tuple[str, ...] = ()
    says: str = "user bob lacks the right"
    code: int = 0
    """The exit code when the command is allowed."""


ROWS = (
    Row("put k/1 v", (WRITE,)),
    Row("get k/1", (READ,)),
    Row("range --prefix k/", (READ,)),
    Row("scan --prefix k/", (READ,)),
    Row("txn --when 'k/1 exists' --then 'put k/1 w'", (READ, WRITE)),
    Row("watch k/ --revision 2 --count 1", (READ,)),
    Row("delete k/2", (READ, WRITE)),
    Row("counter set k/count 5", (READ, WRITE)),
    Row("counter add k/count", (READ, WRITE)),
    Row("counter get k/count", (READ,)),
    Row("lease grant 60"),
    Row("lease list"),
    Row("lease ttl 7 --keys", (READ,), "may not read all keys of lease 7"),
    Row("lease renew 7", (WRITE,), "lease 7 has keys that user bob may not write"),
    Row("lease keep-alive 7", (WRITE,), "lease 7 has keys that user bob may not write"),
    Row("lease revoke 8", (WRITE,), "lease 8 has keys that user bob may not write"),
    Row("lock k/lock -- true", (READ, WRITE)),
    Row("workflow list", (READ_WORKFLOWS,)),
    Row("workflow recent", (READ_WORKFLOWS,)),
    Row("workflow show a", (READ_WORKFLOWS,)),
    Row("workflow timeline a", (READ_WORKFLOWS,)),
    Row("workflow diff a first", (READ_WORKFLOWS,)),
    Row("workflow restore a", (READ_WORKFLOWS,)),
    Row("workflow verify a", (READ_WORKFLOWS,)),
    Row("workflow events a", (READ_WORKFLOWS, READ_LOGS)),
    Row("workflow fork a b", (READ_WORKFLOWS, WRITE_WORKFLOWS, READ_LOGS)),
    Row("workflow prune a --keep 1 --with-tagged", (READ_WORKFLOWS, WRITE_WORKFLOWS)),
    Row("workflow delete a", (READ_WORKFLOWS, WRITE_WORKFLOWS, READ_LOGS, WRITE_LOGS)),
    Row("thread list", (READ_THREADS,)),
    Row("thread show t", (READ_THREADS,)),
    Row("thread history t", (READ_THREADS,)),
    Row("conversation list", (READ_CHATS, READ_LOGS)),
    Row("conversation show c", (READ_CHATS, READ_LOGS)),
    Row("agent list", (READ_AGENTS,)),
    Row("agent show a", (READ_AGENTS,)),
    Row("agent draw a", (READ_AGENTS,)),
    Row("agent stats", (READ_AGENTS,)),
    Row("agent metrics", (READ_AGENTS,)),
    Row("agent history a", (READ_AGENTS, READ_LOGS)),
    Row("agent send a go --id 1", CHANGE_AGENTS),
    Row("agent back a", CHANGE_AGENTS),
    Row("agent hand-over a b --id 2", CHANGE_AGENTS),
    Row("agent delete b", (READ_AGENTS, WRITE_AGENTS, READ_LOGS, WRITE_LOGS)),
    Row("queue list", (READ_MAIL,)),
    Row("queue metrics", (READ_MAIL,)),
    Row("queue show mail --status dead", (READ_MAIL,)),
    Row("queue add mail 1", (READ_MAIL, WRITE_MAIL)),
    Row("queue cancel mail first", (READ_MAIL, WRITE_MAIL)),
    Row("queue retry mail first", (READ_MAIL, WRITE_MAIL)),
    Row("queue timeline mail first", (READ_MAIL,)),
    Row("queue send mail later word 1", (READ_MAIL, WRITE_MAIL)),
    Row("queue wake mail later", (READ_MAIL, WRITE_MAIL)),
    Row("queue run-now mail rare", (READ_MAIL, WRITE_MAIL)),
    Row("queue pause mail", (READ_MAIL, WRITE_MAIL)),
    Row("queue resume mail", (READ_MAIL, WRITE_MAIL)),
    Row("queue held mail", (READ_MAIL,)),
    Row("queue limits mail", (READ_MAIL,)),
    Row("queue limits mail --limit 5", (READ_MAIL, WRITE_MAIL)),
    Row("queue work builtins:repr --queue mail --ttl 60 --until-empty", (READ_MAIL, WRITE_MAIL)),
    Row("session list", (READ_SESSIONS,)),
    Row("session end --owner ann", (READ_SESSIONS, WRITE_SESSIONS)),
    Row("memory list", (READ_ANN,)),
    Row("memory add ann tea", (READ_ANN, WRITE_ANN)),
    Row("memory show ann", (READ_ANN,)),
    Row("memory search ann tea", (READ_ANN,)),
    Row("memory history ann MEMORY", (READ_ANN,)),
    Row("memory update ann MEMORY milk", (READ_ANN, WRITE_ANN)),
    Row("memory reembed ann --embed tests.models.memory.memories:embed", (READ_ANN, WRITE_ANN)),
    Row("memory forget ann MEMORY", (READ_ANN, WRITE_ANN)),
    Row("upkeep", (r"r \x07",)),  # nothing has expired, so nothing is written
    Row("export chats.jsonl --model conversations", (READ_CHATS, READ_LOGS)),
    Row("import chats.jsonl --replace", (READ_CHATS, WRITE_CHATS, READ_LOGS, WRITE_LOGS)),
    Row("compact 2", ("compact",)),
    Row("conversation erase c", (READ_CHATS, WRITE_CHATS, READ_LOGS, WRITE_LOGS, "erase")),
    Row("memory erase ann", (READ_ANN, WRITE_ANN, "erase")),
    Row("status"),
    Row("doctor"),
    Row("may-stop", ("status",), code=1),  # fails, because the only voter may never stop
    Row("member list", ("status",)),
    Row("member add n2 --address 127.0.0.1:1", ("members",)),
    Row("member promote n2", ("members",), code=1),  # fails, because n2 does not run
    Row("member replace n2", ("members",)),
    Row("member remove n2", ("members",)),
    Row("role set x 'r a/'", ("users",)),
    Row("role list", ("users",)),
    Row("role remove x", ("users",)),
    Row("user add eve", ("users",)),
    Row("user rotate eve", ("users",)),
    Row("user roles eve bob", ("users",)),
    Row("user list", ("users",)),
    Row("user remove eve", ("users",)),
    Row("transfer-leader n1", ("transfer-leader",)),
    Row("lag", ("status",), code=1),  # fails, because one node has no followers
    Row("defragment n1", ("defragment",)),
    Row("backup place", ("backup",)),
    Row("restore place --into URL --prefix k/", (READ, WRITE)),
    Row("erase k/3", (READ, WRITE, "erase")),
)


def commands(command: Any, *path: str) -> Iterator[tuple[str, ...]]:
    """Yield the names of all commands that have an option for a cluster's address."""
    names = command.list_commands(None) if hasattr(command, "list_commands") else []
    for name in names:
        yield from commands(command.get_command(None, name), *path, name)
    if not names and {"url", "into"} & {param.name for param in command.params}:
        yield path


def fill(root: raftstate.Client, url: str) -> str:
    """Store the data that the commands need, and close the cluster. Return the token of bob, who has two
    leases."""
    for number in (1, 2, 3):
        root.put(f"k/{number}", b"v")
    workflow = root.workflow("a")
    workflow.checkpoint(1, tag="first")
    workflow.checkpoint(2)
    workflow.events.append("started")
    threads.store(url, "t")
    root.conversation("c").append("hello")
    for name in "ab":
        root.agent(name, states={"on": {"go": "on"}}).send("go")
    root.queue("mail").add("hello", id="first")
    root.queue("mail").add("hello", id="later", delay=3600)
    root.queue("mail").add("hello", id="rare", cron="0 0 29 2 *")
    with root.session(None) as session:
        session.log_in("ann")
    root.set_role("bob", ["rw k/"])
    token = root.add_user("bob", ["bob"])
    root.add_user("root", ["admin"])
    with raftstate.connect(url, token=token) as bob:
        for lease in (7, 8):
            bob.lease(60, id=lease).grant()
            bob.put(f"k/of-lease-{lease}", b"", lease=lease)
    return token


LOOKS = [
    row.arguments.replace("MEMORY", "0" * 16)
    for row in ROWS
    if row.arguments.endswith(" list") or all(need.startswith("r ") for need in row.needs)
    if row.arguments not in WRITE_WITHOUT_A_RIGHT and not row.arguments.startswith("watch")
] + ["keys list", "export - --owner ann", "conversation list --owner ann", "session list --owner ann"]
