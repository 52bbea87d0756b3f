"""`raftstate mcp` as a process, with FastMCP's client over stdio and HTTP."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import raftstate
from raftstate.cli._shared.private import access_token
from raftstate.config.owner_token import read_owner_token
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until

pytest.importorskip("fastmcp", reason="pip install '.[fastmcp]'")

from fastmcp import Client
from fastmcp.client.transports import StdioTransport
from fastmcp.exceptions import ToolError

pytestmark = pytest.mark.processes

COMMAND = ["-m", "raftstate", "mcp", "--timeout", "60"]


def over_stdio(folder: Path, *arguments: str, **environment: str) -> Client:
    transport = StdioTransport(
        sys.executable,
        [*COMMAND, *arguments],
        env=os.environ | environment,
        cwd=str(folder),
        keep_alive=False,
        log_file=folder / "stderr",
    )
    return Client(transport)


@contextmanager
def over_http(*arguments: str, **environment: str) -> Iterator[str]:
    """Run a server on a free port, and return its URL. SIGTERM must end it tidily."""
    command = [sys.executable, *COMMAND, "--http", "--port", "0", "--json", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | environment) as server:
        try:
            yield json.loads(server.stdout.readline())["url"]
        finally:
            server.terminate()
    assert server.returncode == 0


def own_token() -> str:
    return access_token("mcp").text


async def call(client: Client, tool: str, **arguments: object):
    content = (await client.call_tool(tool, arguments)).structured_content
    return content["result"] if tool in ("recall", "recent") else content


def status_of(url: str, **headers: str) -> int:
    """Return the HTTP status of a request for the list of tools."""
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=60)) as connection:
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "tools/list"})
        usual = {"Content-Type": "application/json", "Accept": "application/json, text/event-stream"}
        connection.request("POST", "/mcp", body, usual | headers)
        with connection.getresponse() as response:
            response.read()
            return response.status


@pytest.mark.gate
async def test_what_one_session_notes_over_stdio_the_next_finds_over_http(url: str, tmp_path: Path) -> None:
    with raftstate.connect(url, timeout=60) as store:
        store.delete("", prefix=True)
    async with over_stdio(tmp_path, "--url", url) as client:
        tools = {tool.name: tool for tool in await client.list_tools()}
        assert sorted(tools) == ["decide", "forget", "outcome", "read", "recall", "recent", "remember"]
        assert tools["decide"].input_schema["properties"]["because"]["description"] == "why."
        tea = await call(client, "remember", text="likes tea", kind="preference")
        await call(client, "remember", text="likes green tea", replaces=tea["id"])
        long = await call(client, "remember", text="diary " * 200)
        made = await call(client, "decide", decision="10 % off", because="loyal since 2019")
        await call(client, "outcome", id=made["id"], result="accepted", score=0)

    with over_http("--url", url) as address:
        async with Client(address, auth=own_token()) as client:
            [found] = await call(client, "recall", query="who is loyal?")
            assert (found["text"], found["result"], found["score"]) == ("10 % off", "accepted", 0)
            first, second = await call(client, "recent", limit=2)
            assert (first, len(second["text"]), second["cut"]) == (found, 500, True)
            [third] = await call(client, "recent", before=second["updated_at"])
            read = await call(client, "read", id=third["id"])
            assert (read["text"], [each["text"] for each in read["earlier"]]) == (
                "likes green tea",
                ["likes tea"],
            )
            assert (await call(client, "read", id=long["id"]))["text"] == "diary " * 200
            await call(client, "forget", id=long["id"])
            with pytest.raises(ToolError, match="'default' has no memory"):
                await call(client, "read", id=long["id"])
            with pytest.raises(ToolError, match="text must be a str that is not empty"):
                await call(client, "remember", text="")
        assert status_of(address, Authorization=f"Bearer {own_token()}") == 200
        for wrong in ("", "Bearer", "Bearer wrong", "Bearer é", f"Bearer {access_token('ui').text}"):
            assert status_of(address, Authorization=wrong) == 401
        assert status_of(address, Host="other.example") == 421
        assert status_of(address, Origin="https://other.example") == 403

    with raftstate.connect(url, timeout=60) as store:
        assert [each.text for each in store.memory("default").recent()] == ["10 % off", "likes green tea"]


@pytest.mark.slow
def test_ctrl_c_ends_a_server_whose_stdin_is_still_open(url: str) -> None:
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "t", "version": "1"}}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, *COMMAND, "--url", url], text=True, **pipes) as server:
        request = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello}
        print(json.dumps(request), file=server.stdin, flush=True)
        assert json.loads(server.stdout.readline())["result"]["serverInfo"]["name"] == "raftstate"
        server.send_signal(signal.SIGINT)
        assert (server.wait(60), server.stderr.read()) == (-signal.SIGINT, "")


LETTERS = """
import threading

print("loading")

def embed(texts):
    print("embedding", end="", flush=True)
    return [[it.count("a"), it.count("b")] for it in texts]

class Model:
    async def __call__(self, texts):
        return embed(texts)

model = Model()

def lazy(texts):
    assert threading.current_thread() is not threading.main_thread()
    yield from embed(texts)
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["embed", "model", "lazy"])
async def test_the_server_searches_with_the_embedding_that_it_is_given(
    url: str, tmp_path: Path, name: str
) -> None:
    (tmp_path / "letters.py").write_text(LETTERS)
    async with over_stdio(
        tmp_path, "--url", url, "--owner", tmp_path.name, "--embed", f"letters:{name}"
    ) as client:
        for text in ("aaa", "bbb"):
            await call(client, "remember", text=text)
        assert [each["text"] for each in await call(client, "recall", query="a")] == ["aaa", "bbb"]


@pytest.mark.slow
async def test_the_server_searches_by_words_meaning_and_neighbors(url: str, tmp_path: Path) -> None:
    (tmp_path / "flat.py").write_text("def embed(texts):\n    return [[0.0] for _ in texts]\n")
    flags = "--url", url, "--owner", "hybrid", "--embed", "flat:embed", "--hybrid", "--neighbors"
    async with over_stdio(tmp_path, *flags) as client:
        for text in "abcd":
            await call(client, "remember", text=text)
        assert [each["text"] for each in await call(client, "recall", query="a")] == [*"acbd"]


@pytest.mark.gate
@pytest.mark.in_clear
async def test_the_rights_of_the_callers_token_decide(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        owner = read_owner_token(cluster.nodes[0].data / "data")
        with raftstate.connect(cluster.url, token=owner, timeout=60) as root:
            tokens = {"root": root.add_user("root", ["admin"])}
            for user, right in {"ann": "rw", "bob": "r"}.items():
                root.set_role(user, [rf"{right} \x07memory\x00\x07{user}\x00"])
                tokens[user] = root.add_user(user, [user])
            root.memory("bob").add("likes coffee")
            async with over_stdio(tmp_path, "--url", cluster.url, RAFTSTATE_TOKEN=tokens["ann"]) as client:
                await call(client, "remember", text="likes tea")

            with over_http("--url", cluster.url, RAFTSTATE_TOKEN=tokens["root"]) as address:
                async with (
                    Client(address, auth=tokens["ann"]) as ann,
                    Client(address, auth=tokens["bob"]) as bob,
                ):
                    assert [each["text"] for each in await call(ann, "recall", query="likes")] == [
                        "likes tea"
                    ]
                    assert [each["text"] for each in await call(bob, "recall", query="likes")] == [
                        "likes coffee"
                    ]
                    with pytest.raises(ToolError, match="user bob lacks the right"):
                        await call(bob, "remember", text="likes milk")
                assert status_of(address) == status_of(address, Authorization="Bearer wrong") == 401
                assert status_of(address, Authorization=f"Bearer {tokens['bob']}") == 200
                root.remove_user("bob")
                assert status_of(address, Authorization=f"Bearer {tokens['bob']}") == 401
                root.remove_user("root", last=True)
                assert status_of(address, Authorization="Bearer wrong") == 401
                cluster.kill(cluster.nodes[0].name)
                assert status_of(address, Authorization=f"Bearer {tokens['ann']}") == 503


def test_a_store_without_users_is_not_served_beyond_loopback(
    url: str, monkeypatch: pytest.MonkeyPatch, run
) -> None:
    monkeypatch.setattr("raftstate.cli.run.mcp._listener", lambda *_: pytest.fail("it was about to listen"))
    refused = run("mcp", "--url", url, "--timeout", 60, "--http", "--host", "0.0.0.0")
    assert (refused.code, "this store has no users" in refused.err) == (2, True)


def test_tokens_travel_beyond_loopback_only_with_consent(tmp_path: Path, monkeypatch, run) -> None:
    def listener(*_: object) -> None:
        raise raftstate.ConfigError("about to listen")

    monkeypatch.setattr("raftstate.cli.run.mcp._listener", listener)
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        assert run("user", "add", "root", "--role", "admin", "--data", tmp_path).code == 0
        command = "mcp", "--url", cluster.url, "--timeout", 60, "--http", "--host", "0.0.0.0"
        assert "give --insecure" in run(*command).err
        assert "about to listen" in run(*command, "--insecure").err


@pytest.mark.slow
async def test_optional_arguments_may_be_empty_and_stdout_has_only_the_protocol(url, tmp_path) -> None:
    (tmp_path / "noisy.py").write_text(
        "import os\nprint('a', end='')\nos.write(1, b'b')\n"
        "def embed(texts):\n    print('c', end='', flush=True)\n    return [[1.0] for _ in texts]\n"
    )
    flags = "--url", url, "--owner", "noisy", "--embed", "noisy:embed"  # other tests may share the cluster
    async with over_stdio(tmp_path, *flags) as client, asyncio.timeout(60):
        arguments = [
            each for tool in await client.list_tools() for each in tool.input_schema["properties"].values()
        ]
        assert all("type" in each and "anyOf" not in each for each in arguments)
        for empty in ("", None):
            assert (await call(client, "remember", text="tea", kind=empty, replaces=empty))["kind"] == "note"
            assert len(await call(client, "recent", limit=empty, kind=empty, before=empty)) == 1


@pytest.mark.parametrize(
    ("origin", "status"), [("", 200), ("https://a.test", 200), ("https://b.test", 403), ("null", 403)]
)
async def test_a_server_for_other_machines_refuses_other_origins(origin: str, status: int) -> None:
    from starlette.responses import Response

    from raftstate.integrations.mcp.server import _SameOrigin

    sent = []

    async def send(message) -> None:
        sent.append(message)

    scope = {"type": "http", "headers": [(b"host", b"a.test"), (b"origin", origin.encode())]}
    await _SameOrigin(Response())(scope, None, send)
    assert sent[0]["status"] == status


@pytest.mark.gate
async def test_a_running_server_wants_tokens_once_the_cluster_has_users(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        owner = read_owner_token(cluster.nodes[0].data / "data")
        with (
            over_http("--url", cluster.url) as address,
            raftstate.connect(cluster.url, token=owner, timeout=60) as root,
        ):
            async with Client(address, auth=own_token()) as client:
                await call(client, "remember", text="likes tea")
            token = root.add_user("root", ["admin"])
            root.memory("root").add("likes coffee")
            until(lambda: status_of(address, Authorization=f"Bearer {token}") == 200)
            async with Client(address, auth=token) as client:
                assert [each["text"] for each in await call(client, "recent")] == ["likes coffee"]
            assert status_of(address) == status_of(address, Authorization=f"Bearer {own_token()}") == 401
