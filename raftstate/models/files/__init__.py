"""Files of any size."""

from raftstate.models.files.files import FileInfo

__all__ = ["FileInfo"]
