"""File permissions: a node's files are only for their owner, because they contain users' data.

The modes are set on creation, so no umask can widen them, even for a moment.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raftstate._util.shell import quoted
from raftstate.errors import FailedPreconditionError

if sys.platform != "win32":
    import pwd

FOLDER_MODE = 0o700
FILE_MODE = 0o600
_OTHERS = 0o077


def is_root() -> bool:
    """Return whether this process runs as Unix's root."""
    return sys.platform != "win32" and os.geteuid() == 0


def make_folder(path: Path) -> None:
    """Create a folder for its owner alone, if it is missing. Missing parents get the umask's modes.

    Raises OSError.
    """
    path.mkdir(FOLDER_MODE, parents=True, exist_ok=True)


def opener(path: str, flags: int) -> int:
    """Open a file; a new one is only for its owner. Use this as the `opener` argument of the built-in
    `open`.
    """
    return os.open(path, flags, FILE_MODE)


def entries(folder: Path) -> list[Path]:
    """Return the contents of a folder, except root's lost+found at the root of a file system.

    Raises OSError.
    """
    return [entry for entry in folder.iterdir() if entry.name != "lost+found"]


def is_private(folder: Path) -> bool:
    """Return whether only its owner has rights on a folder. Raises OSError."""
    return not folder.stat().st_mode & _OTHERS


def shut_out_others(path: Path) -> None:
    """Remove the rights of group and others from a file or a folder, and let the owner enter a folder.

    Files of other users, and file systems without modes, stay unchanged: only the owner can change modes.
    """
    with suppress(OSError):
        mode = path.lstat().st_mode
        wanted = stat.S_IMODE(mode) & ~_OTHERS | (FOLDER_MODE if stat.S_ISDIR(mode) else 0)
        if wanted != stat.S_IMODE(mode) and not stat.S_ISLNK(mode):
            path.chmod(wanted)


def inherit_owner(*paths: Path | str) -> None:
    """Give each of root's new files or folders in a data directory to the owner of the folder above it.
    Otherwise one command with sudo would keep that user's node from starting.

    Raises OSError.
    """
    if not is_root():
        return
    for path in paths:
        status = os.lstat(path)
        parent_status = Path(path).parent.stat()
        # A hard link could point to any of root's files, so its owner must not change.
        is_linked = status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
        if status.st_uid == 0 and parent_status.st_uid != 0 and not is_linked:
            with suppress(PermissionError):  # in a container, root may lack this right
                os.chown(path, parent_status.st_uid, parent_status.st_gid, follow_symlinks=False)


def data_opener(path: Path | str, flags: int) -> int:
    """Do the same as `opener`, for a file in a data directory; see `inherit_owner`."""
    descriptor = os.open(path, flags, FILE_MODE)
    try:
        inherit_owner(path)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def leave_to_owner(folder: Path, beside: Iterable[Path] = ()) -> None:
    """Give everything in a folder to the folder's owner, as far as this user may. If root works on a node's
    data, the node must still be able to open the files.

    Args:
        folder: it belongs to the user who runs the node.
        beside: files elsewhere that should belong to that user, too.

    Raises OSError.
    """
    if not is_root():
        return
    owner = folder.stat()
    inside = [path for entry in entries(folder) for path in (entry, *entry.rglob("*"))]
    for path in (*beside, *inside):
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def command_to_make(folder: Path) -> str:
    """Return the shell command that makes a folder for this user. Root must run it if the folder above is
    root's.
    """
    owner = f"-o {_name(os.getuid())} -g {os.getgid()}"
    return f"install -d {owner} -m {FOLDER_MODE:04o} {quoted(folder.absolute())}"


def as_owner(folder: Path) -> str:
    """Return what to put before a command that must run as the owner of a folder; empty: that is this
    user.
    """
    owner = folder.stat().st_uid
    return "" if owner == os.geteuid() else f"sudo -u {_name(owner)} "


def require_access(folder: Path, *, write: bool = True) -> None:
    """Check that this user may use a folder or, if it is missing, may create it. This creates nothing.

    Args:
        folder: it may be missing.
        write: whether it will be written to.

    Raises:
        FailedPreconditionError: this user lacks the permissions. The message says how to get them.
    """
    folder = folder.absolute()
    nearest = folder
    # The contents of a folder look missing if this user may not enter it, so the search ends at that folder.
    while not os.path.exists(nearest):
        nearest = nearest.parent
    wanted = os.X_OK | (os.R_OK if nearest == folder else 0) | (os.W_OK if write else 0)
    if not nearest.is_dir() or os.access(nearest, wanted):
        return
    if os.statvfs(nearest).f_flag & os.ST_RDONLY and os.access(nearest, wanted & ~os.W_OK):
        return  # not a matter of permissions; the first write reports the problem
    found = nearest.stat()
    user = _name(os.getuid())
    owner = _name(found.st_uid)
    if user == owner:
        advice = f"allow it by `chmod {'-R u+rwX' if nearest == folder else 'u+rwx'} {quoted(nearest)}`"
    elif nearest == folder and found.st_uid == 0:
        advice = f"make {user} the owner, as root: `chown -R {user} {quoted(folder)}`"
    elif nearest == folder:  # a node of that user may work there, and would lose its rights
        advice = f"run this as {owner}: `sudo -u {owner}` before the command"
    elif not os.access(nearest, os.X_OK):
        advice = f"let {user} enter it by `chmod a+x {quoted(nearest)}`, or give another directory"
    else:
        advice = f"give another directory, or make this one as root: `{command_to_make(folder)}`"
    raise FailedPreconditionError(
        f"{user} may not {'write to' if write else 'read'} {nearest} (owner {owner}, mode "
        f"{stat.S_IMODE(found.st_mode):04o}): {advice}"
    )


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # usual in containers
        return str(uid)
