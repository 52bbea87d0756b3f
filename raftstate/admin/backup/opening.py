"""Opens the location of a backup: a folder or a bucket."""

from __future__ import annotations

import os
from pathlib import Path

from raftstate.admin.backup.locations import Files, Folder, is_url
from raftstate.errors import ConfigError


def open_location(location: str, *, machine_identity: bool = False) -> Files:
    """Return the files of a location. This creates nothing and sends nothing.

    Args:
        location: a folder, or `s3://BUCKET/PATH`, `gs://...` or `az://...`.
        machine_identity: if the environment has no credentials, ask the metadata service of the machine's
            cloud for them.

    Raises:
        ConfigError: the URL's scheme is unknown, the extra for buckets is not installed, or there are no
            credentials.
    """
    if not is_url(location):
        if not location:
            raise ConfigError(
                "the location of a backup is empty; give a folder or a URL such as s3://BUCKET/PATH"
            )
        return Folder(Path(location))
    # Imported here, because a folder doesn't need the extra.
    from raftstate.admin.backup.bucket import open_bucket

    return open_bucket(location, os.environ, machine_identity=machine_identity)
