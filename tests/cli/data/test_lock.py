"""Tests `raftstate lock`. The commands that it runs are real."""

from __future__ import annotations

import json
import logging
import os
import select
from pathlib import Path

import pytest

from raftstate import Client
from raftstate.cli.data import lock as lock_command
from raftstate.client.connection.token import Token
from raftstate.errors import DeadlineError, LockLostError
from tests.cli.fake_client import FakeClient
from tests.support.commands import Run


@pytest.fixture
def held(client: FakeClient) -> FakeClient:
    """A client that never loses its lock."""
    client.is_over = lambda: False
    return client


def test_a_command_runs_while_the_lock_is_held_and_gives_the_exit_code(run: Run, held: FakeClient) -> None:
    script = 'echo "$RAFTSTATE_LOCK_TOKEN $RAFTSTATE_LOCK_KEY"; exit 42'
    assert run("lock", "l", "--", "sh", "-c", script) == (42, b"7 l/0000000000000001\n", "")
    assert held.calls == [("l", {"ttl": 10.0, "timeout": None}), "acquire", "release"]


def test_name_and_times_come_from_the_arguments(run: Run, held: FakeClient) -> None:
    assert run("lock", "\udcff", "--ttl", "3", "--wait", "0.5", "true").code == 0
    assert held.calls[0] == (b"\xff", {"ttl": 3.0, "timeout": 0.5})


def test_a_command_ended_by_a_signal_gives_a_shell_s_exit_code(run: Run, held: FakeClient) -> None:
    assert run("lock", "l", "--", "sh", "-c", "kill -KILL $$").code == 137


def test_a_command_that_can_not_run_gives_a_shell_s_exit_code(
    run: Run, held: FakeClient, tmp_path: Path
) -> None:
    file = tmp_path / "file"
    file.touch()
    assert run("lock", "l", str(tmp_path / "absent")) == (
        127,
        b"",
        f"raftstate: can't run {tmp_path / 'absent'}: No such file or directory\n",
    )
    assert run("lock", "l", str(file)) == (126, b"", f"raftstate: can't run {file}: Permission denied\n")
    assert held.calls.count("release") == 2


def test_a_lost_lock_ends_the_command_and_its_child_processes(
    run: Run, client: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With a terminal, the command would be in the process group of these tests.
    monkeypatch.setattr(lock_command, "_is_in_foreground", lambda: False)
    os.mkfifo(tmp_path / "output")
    output = os.open(tmp_path / "output", os.O_RDONLY | os.O_NONBLOCK)
    client.ending = LockLostError("lock 'l' is lost: its key was deleted")
    client.is_over = lambda: bool(select.select([output], [], [], 0)[0])
    # The trap is set first, because the lock is lost as soon as the subshell prints "begun".
    script = 'trap "echo told; exit 9" TERM; (echo begun; exec sleep 60) > "$0" & wait'
    code, out, err = run("lock", "l", "--", "sh", "-c", script, str(tmp_path / "output"))
    assert (code, out) == (1, b"told\n")
    assert err == "raftstate: lock 'l' is lost: its key was deleted; telling the command to end\n"
    assert client.calls[-1] == "release"
    # The FIFO reaches its end only when no process has it open any more.
    os.set_blocking(output, True)
    with open(output, "rb") as lines:
        assert lines.read() == b"begun\n"


def test_no_command_runs_if_the_lock_is_not_free_in_time(run: Run, client: FakeClient) -> None:
    client.failure = DeadlineError("lock 'l' was not free")
    assert run("lock", "l", "--wait", "1", "--", "echo", "ran") == (
        1,
        b"",
        "raftstate: lock 'l' was not free\n",
    )


def test_without_a_command_the_lock_is_held_until_an_interrupt(run: Run, client: FakeClient) -> None:
    assert run("lock", "l") == (0, b"7\n", "raftstate: holding the lock; interrupt to release it\n")
    assert client.calls[1:] == ["acquire", "release"]
    held = {"token": 7, "key": "l/0000000000000001"}
    assert json.loads(run("lock", "l", "--json").out) == held


def test_the_loss_of_a_lock_without_a_command_is_reported(run: Run, client: FakeClient) -> None:
    client.ending = LockLostError("lock 'l' is lost: its key was deleted")
    code, out, err = run("lock", "l")
    assert (code, out) == (1, b"7\n")
    assert err.endswith("\nraftstate: lock 'l' is lost: its key was deleted\n")


def test_warnings_of_the_client_are_shown_and_a_loss_only_once(
    run: Run, client: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("raftstate"), "propagate", False)  # as without pytest's handlers
    client.ending = LockLostError("lock 'l' is lost: its key was deleted")
    (tmp_path / "absent").write_text("earlier")
    token = Token(file=str(tmp_path / "absent"))
    token.read()
    (tmp_path / "absent").unlink()

    def warn_and_lose() -> bool:
        token.read()
        logging.getLogger("raftstate.client").warning(client.ending.message)
        return True

    client.is_over = warn_and_lose
    said = run("lock", "l").err
    assert (said.count("can't read the token in"), said.count("is lost")) == (1, 1), said


@pytest.mark.gate
@pytest.mark.parametrize("wait", ["0", "0.2"])
def test_giving_up_names_the_holder(run: Run, url: str, store: Client, wait: str) -> None:
    with store.lock("bücher") as holder:
        lease = store.get(holder.key).lease
        store.put(f"bücher/{1:016x}", b"")  # another contender waits behind the holder
        code, _, said = run("lock", "bücher", "--wait", wait, "--url", url, "true")
        assert code == 1
        assert said.endswith(f": lease {lease} holds it (key 'bücher/{lease:016x}', token {holder.token})\n")


@pytest.mark.gate
def test_with_a_limit_that_many_commands_run_at_once(run: Run, url: str, store: Client) -> None:
    command = "lock", "slots", "--wait", "0", "--url", url
    with store.semaphore("slots", 2):
        assert run(*command, "--limit", "2", "--", "sh", "-c", "exit 42").code == 42
        assert "holds it as a semaphore of 2" in run(*command, "true").err
        with store.semaphore("slots", 2):
            assert "was not free" in run(*command, "--limit", "2", "true").err
