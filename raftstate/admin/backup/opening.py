"""Opens the place of a backup: a folder or a bucket."""

from __future__ import annotations

import os
from pathlib import Path

from raftstate.admin.backup.locations import Files, Folder, is_url
from raftstate.errors import ConfigError


def open_place(place: str, *, machine_identity: bool = False) -> Files:
    """Return the files of a place. This creates nothing and sends nothing.

    Args:
        place: a folder, or `s3://BUCKET/PATH`, `gs://...` or `az://...`.
        machine_identity: if the environment has no credentials, ask the metadata service of the machine's
            cloud for them.

    Raises:
        ConfigError: the URL's scheme is unknown, the extra for buckets is not installed, or there are no
            credentials.
    """
    if not is_url(place):
        if not place:
            raise ConfigError(
                "the place of a backup is empty; give a folder or a URL such as s3://BUCKET/PATH"
            )
        return Folder(Path(place))
    # Imported here, because a folder doesn't need the extra.
    from raftstate.admin.backup.bucket import open_bucket

    return open_bucket(place, os.environ, machine_identity=machine_identity)
