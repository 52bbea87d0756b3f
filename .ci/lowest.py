"""Runs the demo and a fixed set of tests with the lowest versions that pyproject.toml allows.

The arguments go to pytest. The environment is a temporary one. It has the oldest Python that raftstate
supports, because old packages have no wheels for later ones.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = ("backup", "postgres", "otel", "ui")
TEST_PACKAGES = ("httpx", "hypothesis", "opentelemetry-sdk", "pytest", "pytest-asyncio", "pytest-timeout")
UNPINNED = {
    "anyio",
    "importlib-metadata",
    "opentelemetry-sdk",
    "opentelemetry-semantic-conventions",
    "psycopg-binary",
    "pydantic-core",
    "typing-inspection",
}
"""The pins of these in constraints.txt don't fit the lowest versions of the others."""
TESTS = (
    # cronsim, tzdata
    "tests/models/queue/test_limits.py::test_cron_has_nicknames_and_warns_of_six_fields",
    "tests/models/queue/test_queue.py::test_a_daily_time_comes_once_on_days_when_the_clocks_change",
    # cryptography
    "tests/encryption/test_values.py::test_a_value_that_was_moved_changed_or_written_in_clear_is_refused",
    "tests/system/tls/test_certificates.py",
    # grpcio and its services, protobuf
    "tests/client/api/test_cluster_calls.py",
    "tests/server/rpc/test_port.py",
    "tests/server/rpc/test_server.py",
    "tests/system/tls/test_clients.py::test_all_clients_work_over_tls",
    "tests/system/tls/test_clients.py::test_the_log_has_the_client_s_address",
    # h11
    "tests/server/rpc/etcd/test_gateway.py",
    # grpclib
    "tests/client/test_sync_client.py::"
    "test_a_child_forked_in_a_coroutine_shares_no_connections_and_does_without_grpcio",
    # click, rich
    "tests/cli/test_commands.py",
    "tests/cli/test_dashes.py",
    # prometheus-client
    "tests/server/metrics/test_http.py",
    "tests/server/metrics/test_prometheus.py",
    # msgspec, pydantic, typing-extensions
    "tests/config/test_settings.py",
    "tests/models/base/test_follow.py::test_a_malformed_position_is_refused_at_once",
    "tests/models/codec/test_pydantic_models.py",
    "tests/models/codec/test_stored_states.py",
    "tests/models/codec/test_typed.py",
    # lmdb, xxhash, backports.zstd
    "tests/models/base/test_delta.py",
    "tests/server/storage/test_file_format.py",
    "tests/server/storage/state/test_snapshot_format.py::test_any_rows_are_read_unchanged",
    # snowballstemmer
    "tests/models/memory/test_search.py::test_english_forms_find_each_other",
    # jsonschema
    "tests/models/agent/test_schemas.py",
    # lazy-loader
    "tests/models/test_annotations.py::test_no_call_for_threads_loses_its_overloads",
    # psutil
    "tests/cli/data/test_lost_lock.py::test_a_process_that_has_got_the_id_of_a_descendant_is_left_alone",
    "tests/cli/data/test_lost_lock.py::test_a_process_is_found_with_its_parent_its_group_and_its_marks",
    # tomlkit
    "tests/cli/run/test_serve.py::test_other_lines_of_the_settings_file_are_kept",
    "tests/config/test_tomlfile.py",
    # the extras
    "tests/admin/backup/test_clouds.py",
    "tests/engines/postgres/test_engine.py::test_a_write_whose_answer_is_lost_runs_once",
    "tests/engines/postgres/test_engine.py::test_a_notification_wakes_a_watch",
    "tests/models/base/test_telemetry.py",
    "tests/ui/test_login.py::test_behind_a_proxy_all_addresses_stay_under_its_path",
    "tests/ui/test_login.py::test_streams_end_with_the_login_and_with_the_user",
)
IMPORT_ALL = """
import importlib, pkgutil, raftstate

for module in pkgutil.walk_packages(raftstate.__path__, "raftstate."):
    # __main__ would run, and the integrations need their frameworks.
    if not module.name.endswith("__main__") and not module.name.startswith("raftstate.integrations."):
        importlib.import_module(module.name)
"""


def constraints() -> str:
    """Return the lowest versions of raftstate's own dependencies, and the usual pins of other packages."""
    lines = {
        canonicalize_name(Requirement(line).name): line
        for line in (ROOT / "constraints.txt").read_text().splitlines()
    }
    extras = [line for extra in EXTRAS for line in PROJECT["optional-dependencies"][extra]]
    for requirement in map(Requirement, PROJECT["dependencies"] + extras):
        [lowest] = (each.version for each in requirement.specifier if each.operator == ">=")
        lines[canonicalize_name(requirement.name)] = f"{requirement.name}=={lowest}"
    return "".join(f"{line}\n" for name, line in lines.items() if name not in UNPINNED)


def oldest_python() -> str:
    """Return the path of the oldest Python that raftstate supports."""
    version = PROJECT["requires-python"].removeprefix(">=")
    if sys.version.startswith(f"{version}."):
        return sys.executable
    return shutil.which(f"python{version}") or sys.exit(f"the lowest versions need python{version} on PATH")


def run(*command: str | Path, folder: Path) -> None:
    """Run a command in a folder. If it fails, exit with its code."""
    # pip compiles nothing here, so the first import of a module must keep its bytecode.
    if code := subprocess.call(command, cwd=folder, env=os.environ | {"PYTHONDONTWRITEBYTECODE": ""}):
        sys.exit(code)


with tempfile.TemporaryDirectory() as name:
    folder = Path(name)
    python = folder / "venv" / "bin" / "python"
    (folder / "constraints.txt").write_text(constraints())
    run(oldest_python(), "-m", "venv", "--without-pip", "venv", folder=folder)
    pip = (sys.executable, "-m", "pip", "--python", python, "--quiet", "--disable-pip-version-check")
    packages = (f"{ROOT}[{','.join(EXTRAS)}]", *TEST_PACKAGES)
    run(*pip, "install", "--no-compile", "-c", "constraints.txt", *packages, folder=folder)
    run(python, "-c", IMPORT_ALL, folder=folder)
    run(python.with_name("raftstate"), "demo", folder=folder)
    options = ("-q", "-p", "no:cacheprovider", "-m", "not slow and not prove")
    run(python, "-m", "pytest", *options, *sys.argv[1:], *TESTS, folder=ROOT)
