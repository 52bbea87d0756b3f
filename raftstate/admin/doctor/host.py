"""Checks the machine and the interpreter: limits, ports, clocks and versions."""

from __future__ import annotations

import errno
import importlib.metadata
import os
import platform
import resource
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from raftstate._util.address import is_wildcard, join_address, split_address
from raftstate._util.port_check import why_not
from raftstate._util.tls import TLS_VARIABLE, Certificates, is_for_host
from raftstate.admin.doctor import access, served
from raftstate.admin.doctor.finding import Finding, failed, note, ok, warning
from raftstate.config import grpc_version
from raftstate.config.settings import NodeSettings
from raftstate.errors import ConfigError

FILES_MIN = 1_024
"""Peers, reads and files need a few hundred. The rest is for client connections."""
FILES_GOOD = 8_192
MEMORY_MIN_BYTES = 512 << 20
"""A node itself needs less than 300 MB. The rest is for the page cache, on which reads depend."""
CPUS_GOOD = 2
CONNECT_S = 1.0
CERTIFICATE_S_MIN = 30 * 86_400
"""Warn earlier than the alert in docs/alerts.yml, which comes 14 days before the end."""
PACKAGES = ("grpcio", "lmdb", "msgspec", "protobuf", "uvloop")


def diagnose(settings: NodeSettings | None) -> Iterator[Finding]:
    """Yield findings about this machine, and with `settings` also about the node's ports."""
    yield versions()
    yield judge_files(resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    maps = settings.log_map_bytes + settings.state_map_bytes if settings is not None else 0
    yield judge_address_space(resource.getrlimit(resource.RLIMIT_AS)[0], maps, sys.maxsize > 1 << 32)
    yield judge_memory(memory_bytes())
    cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    if cpus >= CPUS_GOOD:
        yield ok("processors", f"{cpus}")
    else:
        advice = "a node that shares one core with other programs answers late: give it two"
        yield warning("processors", f"{cpus}", advice)
    yield from clocks(dict(vars(time)))
    yield from kernel()
    if settings is not None:
        yield from ports(settings)
        for path in dict.fromkeys((settings.tls_path, settings.peer_tls_path)):
            if path is not None:
                host, _ = split_address(settings.client_address)
                yield certificates(path, time.time(), host if path == settings.tls_path else "")
        yield from served.diagnose(settings)
        yield access.judge_ports(settings)


def versions() -> Finding:
    """Report the versions in use."""
    found = [f"Python {platform.python_version()}"]
    missing = []
    for package in ("raftstate", *PACKAGES):
        try:
            found.append(f"{package} {importlib.metadata.version(package)}")
        except importlib.metadata.PackageNotFoundError:
            missing.append(package)
    if missing:
        return failed("versions", ", ".join(found), f"install {', '.join(missing)}")
    if grpc_version.takes_any_size(importlib.metadata.version("grpcio")):
        return warning("versions", f"{', '.join(found)}; {grpc_version.TAKES_ANY_SIZE}", grpc_version.UPGRADE)
    return ok("versions", ", ".join(found))


def judge_files(hard: int) -> Finding:
    """Evaluate the hard limit of open files. A node raises its soft limit to that."""
    if hard == resource.RLIM_INFINITY or hard >= FILES_GOOD:
        return ok("open files", "any number" if hard == resource.RLIM_INFINITY else f"{hard}")
    advice = f"raise the hard limit (ulimit -Hn, LimitNOFILE=) to {FILES_GOOD} or more"
    return (failed if hard < FILES_MIN else warning)("open files", f"{hard}", advice)


def judge_address_space(limit: int, maps_bytes: int, is_64_bit: bool) -> Finding:
    """Evaluate the address space, given the sizes of the node's memory maps."""
    check = "address space"
    if not is_64_bit:
        return failed(check, "this Python has 32 bits", "use one of 64 bits: the files are mapped whole")
    if limit == resource.RLIM_INFINITY:
        return ok(check, "any size")
    needed = maps_bytes + MEMORY_MIN_BYTES
    found = f"{limit / 1e9:,.1f} GB; the maps take {maps_bytes / 1e9:,.1f} GB"
    if limit < needed:
        return failed(
            check, found, "remove the limit (ulimit -v), or lower log_map_bytes and state_map_bytes"
        )
    return ok(check, found)


def memory_bytes() -> int:
    """Return how much memory this process may use: that of the machine or of its control group."""
    total: int = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        try:
            limit = (Path("/sys/fs/cgroup") / name).read_text("ascii").strip()
        except OSError:
            continue
        if limit.isdecimal():
            total = min(total, int(limit))
    return total


def judge_memory(total_bytes: int) -> Finding:
    """Evaluate the memory."""
    found = f"{total_bytes / 1e9:,.1f} GB"
    if total_bytes < MEMORY_MIN_BYTES:
        return warning("memory", found, f"a node wants {MEMORY_MIN_BYTES / 1e6:,.0f} MB, page cache included")
    return ok("memory", found)


def clocks(names: Mapping[str, object]) -> Iterator[Finding]:
    """Check that the clocks exist that leases and staleness bounds need. `names`: of module time."""
    missing = [name for name in ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW") if name not in names]
    if missing:
        yield warning(
            "clocks",
            f"this system has no {' and no '.join(missing)}",
            "bounded reads ignore the time that the machine has slept, and leases use a clock that is"
            " slewed: run nodes on Linux",
        )
    else:
        yield ok("clocks", "CLOCK_BOOTTIME and CLOCK_MONOTONIC_RAW")


def kernel() -> Iterator[Finding]:
    """Check the kernel settings that matter."""
    yield note("kernel", f"{platform.system()} {platform.release()} {platform.machine()}")
    try:
        huge = Path("/sys/kernel/mm/transparent_hugepage/enabled").read_text("ascii")
    except OSError:
        return
    chosen = huge[huge.find("[") + 1 : huge.find("]")]
    if chosen == "always":
        yield note("huge pages", chosen, "set it to madvise, so that the node uses less memory")
    else:
        yield ok("huge pages", chosen)


def ports(settings: NodeSettings) -> Iterator[Finding]:
    """Check whether the node's ports are free, or the node is already listening there."""
    listeners = {"client port": settings.client_listener, "peer port": settings.peer_listener}
    metrics = settings.metrics_listener
    if metrics is not None and metrics[1]:
        listeners["metrics port"] = join_address(*metrics)
    for check, address in listeners.items():
        yield check_port(check, *split_address(address))


def certificates(path: Path, now_s: float, host: str = "") -> Finding:
    """Say whether a node can use its certificates, and for how long. `host`: its address for clients."""
    check = "certificates"
    try:
        loaded = Certificates(path, is_node=True).now()
    except (ConfigError, OSError) as error:
        advice = "fix this: the node can't start without valid certificates"
        if TLS_VARIABLE in str(error):
            advice = (
                f"if that is a client's folder, unset the variable, and use ?tls= in --url. Else {advice}"
            )
        return failed(check, str(error), advice)
    remaining_s = loaded.expires_s - now_s
    found = f"{path}: valid for {remaining_s / 86_400:,.0f} days"
    if host and not is_wildcard(host) and not is_for_host(loaded, host):
        advice = f"clients that connect there refuse it: issue it again, also with --host {host}"
        return warning(check, f"{found}, but not for {host}, which is this node's address", advice)
    if remaining_s < CERTIFICATE_S_MIN:
        advice = "issue a new one (raftstate certs issue), and copy it over the old one: no restart is needed"
        return warning(check, found, advice)
    return ok(check, found)


def check_port(check: str, host: str, port: int) -> Finding:
    """Check whether a port is free, and if not, who uses it."""
    shown = f"{host}:{port}"
    refusal = why_not(join_address(host, port))
    if refusal is None:
        return ok(check, f"{shown} is free")
    if refusal.errno == errno.EADDRNOTAVAIL:
        advice = "fine if the node is for another machine; otherwise name an address of this one"
        return warning(check, f"{host} is no address of this machine", advice)
    if refusal.errno != errno.EADDRINUSE:
        return failed(check, f"{shown}: {refusal.strerror}", "name an address and a port of this machine")
    try:
        with socket.create_connection((host, port), CONNECT_S):
            advice = "fine if this node runs; otherwise stop the process that uses the port"
            return note(check, f"{shown} is in use", advice)
    except OSError as error:
        found = f"{shown} is taken, and does not answer ({error.strerror or error})"
        return failed(check, found, "stop the process that holds it")
