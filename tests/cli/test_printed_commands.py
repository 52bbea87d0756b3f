"""The commands that raftstate prints work when they are pasted into a real shell."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import raftstate
from raftstate._util import tls
from raftstate._util.shell import command, with_commands
from raftstate.admin.doctor.finding import warning
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.cluster import doctor
from tests.support.commands import Run

ODD = ["-x", "a  b", "it's (so)", "C:\\new", '"$(echo x)" `y` !z *', "two\nlines", "\t\x1b\u202e7'\\ü", "~"]


def pasted(line: str, function: str, shell: str = "sh") -> bytes:
    """Run a line in a shell, in which `raftstate` is a function with this body. Return the output."""
    script = f"raftstate() {{ {function}; }}\n{line}"
    return subprocess.run([shell, "-c", script], check=True, stdout=subprocess.PIPE).stdout


@pytest.mark.parametrize(("shell", "more"), [("sh", []), ("bash", ["ends a line\n"])])
def test_a_shell_reads_each_word_as_it_was_meant_and_the_web_ui_finds_the_whole_command(
    shell: str, more: list[str]
) -> None:
    words = [*ODD, "", "\udcff", "-\t%s (100%)", "\t".join(ODD), *more]
    line = command("queue send", *words)
    assert line.isprintable()
    assert with_commands(f"do this ({line}) or not (at all)") == ["do this ", line, " or not (at all)"]
    got = pasted(line, r'printf "%s\0" "$@"', shell).split(b"\0")
    assert got == [b"queue", b"send", b"--", *map(os.fsencode, words), b""]


@pytest.mark.gate
@pytest.mark.processes
def test_the_printed_answer_reaches_the_job_in_the_store_that_was_named(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", f"sqlite:///{tmp_path}/another.db")
    url, id = f"sqlite:///{tmp_path}/my state.db", "".join(ODD)

    @raftstate.job(name="a b")
    def ask(job: raftstate.JobContext) -> bool:
        return job.receive(raftstate.Topic("-ok\\?", bool), question="Pay?")

    with raftstate.connect(url, timeout=60) as store:
        job = store.queue(ask).add(id=id)
        store.work(ask, until_empty=True)
        lines = run("queue", "show", "--url", url, "--", "a b", id).out.decode().splitlines()
        [line] = [each.removeprefix("or") for each in lines if each.startswith("or  ")]
        pasted(line, f"'{sys.executable}' -m raftstate \"$@\"")
        store.work(ask, until_empty=True)
        assert job.result(0) is False


@pytest.mark.gate
@pytest.mark.parametrize(("name", "notes"), [("state.db", 0), ("password=sesame.db", 1)])
def test_a_printed_answer_says_if_a_part_of_its_url_is_hidden(
    run: Run, tmp_path: Path, name: str, notes: int
) -> None:
    url = f"sqlite:///{tmp_path}/{name}"

    @raftstate.job
    def ask(job: raftstate.JobContext) -> bool:
        return job.receive(raftstate.Topic("ok", bool), question="Pay?")

    with raftstate.connect(url, timeout=60) as store:
        store.queue(ask).add(id="j")
        store.work(ask, until_empty=True)
    shown = run("queue", "show", "ask", "j", "--url", url).out.decode()
    assert "sesame" not in shown
    assert (shown.count("***"), shown.count("replace *** in --url")) == (3 * notes, notes), shown


def test_doctor_repeats_a_command_that_its_table_has_wrapped(capfd: pytest.CaptureFixture[str]) -> None:
    short, long = command("queue wake", "q", "j"), command("queue wake", "q", "a long id " * 30)
    doctor._show([warning("jobs", "it waits", f"wake it ({short}) or ({long})")])
    assert capfd.readouterr().out.splitlines()[-2:] == [
        "The commands that the table has wrapped, for pasting:",
        f"  {long}",
    ]


def test_a_printed_command_has_no_password() -> None:
    assert "secret" not in ClusterOptions("postgresql://ann:secret@localhost/db").url_option()


def test_the_advice_for_an_open_private_key_works_on_any_path(tmp_path: Path) -> None:
    key = tmp_path / "ann's key"
    key.touch()
    key.chmod(0o644)
    with pytest.raises(raftstate.ConfigError) as refused:
        tls._check_mode(key)
    pasted(refused.value.message.split("`")[1], ":")
    assert key.stat().st_mode & 0o777 == 0o600
