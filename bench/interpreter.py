"""Tells which Python this is, and whether it was built with profile-guided (PGO) and link-time (LTO)
optimisation. Figures from builds with and without them can't be compared.
"""

from __future__ import annotations

import platform
import re
import sysconfig
from collections.abc import Collection, Mapping
from typing import Any

OPTIMISED_BY_DEBIAN = ("x86_64-linux-gnu", "aarch64-linux-gnu")
"""Architectures for which Debian is known to use both. It does not for all."""


def describe_python() -> str:
    """Return the name, the version and the optimisations of the running Python."""
    built = optimisations(sysconfig.get_config_vars(), sysconfig.get_scheme_names())
    return f"{platform.python_implementation()} {platform.python_version()} ({built})"


def optimisations(config: Mapping[str, Any], schemes: Collection[str]) -> str:
    """Return in words how a Python was optimised. `config`, `schemes`: its `sysconfig` variables and the
    names of its installation schemes.
    """
    # Debian builds Python twice. sysconfig describes the plain build of libpython, but the executable comes
    # from the other one, and keeps no record of its flags.
    if "deb_system" in schemes and not config.get("Py_DEBUG"):
        known = config.get("MULTIARCH") in OPTIMISED_BY_DEBIAN
        return f"Debian's build, {'with PGO and LTO' if known else 'PGO and LTO unknown'}"
    if "CONFIG_ARGS" not in config or "PY_CFLAGS_NODIST" not in config:
        return "PGO and LTO unknown"
    # The flags, too: `make profile-opt` and CFLAGS=-flto need no option of configure.
    flags = " ".join(str(config.get(name)) for name in ("CONFIG_ARGS", "PY_CFLAGS", "PY_CFLAGS_NODIST"))
    pgo = re.search(r"--enable-optimizations(?!=no)|-fprofile-(instr-)?use", flags)
    lto = re.search(r"--with-lto(?!=no)|-flto", flags)
    if pgo:
        return "built with PGO and LTO" if lto else "built with PGO, without LTO"
    return "built with LTO, without PGO" if lto else "built without PGO or LTO"
