"""Tests what the benchmarks say about the Python that runs them."""

from __future__ import annotations

import platform

import pytest

from bench.interpreter import optimisations
from bench.output import describe_machine

# Every build has the flags for PGO in a variable, whether it uses them or not.
PLAIN = {"CONFIG_ARGS": "'--enable-shared'", "PY_CFLAGS_NODIST": "", "PGO_PROF_USE_FLAG": "-fprofile-use"}


@pytest.mark.parametrize(
    ("differences", "said"),
    [
        ({}, "built without PGO or LTO"),
        ({"CONFIG_ARGS": "'--enable-optimizations' '--with-lto=thin'"}, "built with PGO and LTO"),
        ({"CONFIG_ARGS": "'--enable-optimizations'"}, "built with PGO, without LTO"),
        ({"CONFIG_ARGS": "'--enable-optimizations=no' '--with-lto=no'"}, "built without PGO or LTO"),
        ({"PY_CFLAGS_NODIST": "-fprofile-use -fprofile-correction"}, "built with PGO, without LTO"),
        ({"PY_CFLAGS": "-O3 -flto"}, "built with LTO, without PGO"),
    ],
)
def test_the_options_and_flags_of_a_build_tell_its_optimisations(
    differences: dict[str, str], said: str
) -> None:
    assert optimisations(PLAIN | differences, ["posix_prefix"]) == said


@pytest.mark.parametrize(
    ("differences", "said"),
    [
        ({"MULTIARCH": "x86_64-linux-gnu"}, "Debian's build, with PGO and LTO"),
        ({"MULTIARCH": "riscv64-linux-gnu"}, "Debian's build, PGO and LTO unknown"),
        ({"MULTIARCH": "x86_64-linux-gnu", "Py_DEBUG": 1}, "built without PGO or LTO"),
    ],
)
def test_debian_optimises_its_python_without_recording_it(differences: dict[str, object], said: str) -> None:
    assert optimisations(PLAIN | differences, ["deb_system", "posix_prefix"]) == said


def test_a_build_without_a_record_of_its_flags_is_unknown() -> None:
    assert optimisations({}, ["nt"]) == "PGO and LTO unknown"


def test_the_description_of_the_machine_names_the_python() -> None:
    assert f"{platform.python_version()} (" in describe_machine()
    assert "PGO" in describe_machine()
