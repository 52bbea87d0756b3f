"""Encodes LangGraph's values so that a part that many checkpoints share is stored only once.

A list, such as the messages of a chat, is serialized item by item. An item that is not tiny becomes a chunk:
a row of its own, named by its digest. Checkpoints and writes that contain the item refer to it by that name.

A value is a tree. Its nodes are serialized bytes, lists or dicts of trees, or names of chunks.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Container, Iterator, Mapping
from typing import Any

import msgspec

from raftstate._util.compression import zstd
from raftstate.errors import DataLossError

Tree = Any
Chunks = dict[bytes, bytes]
"""Chunks by their names."""

_CHUNK_BYTES_MIN = 64
"""The lower limit of the chunk size."""
_CHUNK_BYTES_MAX = 7_900_000
"""The upper limit. Each chunk must fit a transaction, even if it can't be compressed."""
_CHUNKS_MAX = 100
"""Chunks that are made in one step: an etcd takes 126 operations at once. The rest stays in the tree."""
TXN_BYTES = 1 << 20
"""Bytes of chunks that are stored in one transaction: an etcd takes 1.5 MiB."""
_NAME = 1
"""The type of MessagePack's extension that names a chunk."""
_NAME_BYTES = 12
_SMALL_BYTES_MAX = 64 << 10
_SMALL: dict[int, int] = {zstd.CompressionParameter.compression_level: 9}
_LARGE: dict[int, int] = {zstd.CompressionParameter.compression_level: 1}
"""For content above that size. Level 9 would take 5 to 10 times as long, and save a quarter at most."""
_WORDS = zstd.ZstdDict(
    b"\x93\x01\xb9~__pregel_pull, __start__\x92\x93\x00\xa8messages\x91\xc7\x0c\x01"
    b"\x93\x01\xabbranch:to:model\xc4\x05null\x00"
    b"\x93\x01\xb5~__pregel_pull, agent\x91\x93\x00\xa8messages\x91"
    b"\x00\xc8\x01\x00\x05\x94\xbdlangchain_core.messages.tool\xabToolMessage\x88\xa7content\xa0"
    b"\xb1additional_kwargs\x80\xb1response_metadata\x80\xa4type\xa4tool\xa4name\xc0\xa2id\xd9$"
    b"\xactool_call_id\xbdcall_\xa8artifact\xc0\xa6status\xa7success\xb3model_validate_json"
    b"\x00\xc7\xe5\x05\x94\xbdlangchain_core.messages.human\xacHumanMessage\x86\xa7content\xd9"
    b"\xb1additional_kwargs\x80\xb1response_metadata\x80\xa4type\xa5human\xa4name\xc0\xa2id\xd9'lc_"
    b"\xb3model_validate_json"
    b"\x00\xc7\xfa\x05\x94\xbalangchain_core.messages.ai\xa9AIMessage\x89\xa7content\xd9"
    b"\xb1additional_kwargs\x80\xb1response_metadata\x80\xa4type\xa2ai\xa4name\xc0\xa2id\xd9'lc_"
    b"\xaatool_calls\x90\xb2invalid_tool_calls\x90\xaeusage_metadata\xc0\xb3model_validate_json",
    is_raw=True,
).as_prefix
"""A compression dictionary with frequent content, so that short rows can be compressed, too. It is part of
the format and must not change.
"""
FRAME = b"\x28\xb5\x2f\xfd"
"""The first bytes of everything that zstd compresses. Rows leave them out."""
_DEPTH_MAX = 3
_ITEM_BYTES = 500
"""The size of a typical message."""
PLAIN = (int, float, bool, type(None))


def pack_tree(value: Any, serde: Any, depth: int = _DEPTH_MAX) -> Tree:
    """Return a value as a tree without chunks. `serde`: LangGraph's serializer."""
    if depth and type(value) is list and not all(isinstance(item, PLAIN) for item in value):
        return [pack_leaf(item, serde) for item in value]
    if depth and type(value) is dict and all(type(key) is str for key in value):
        return {key: pack_tree(item, serde, depth - 1) for key, item in value.items()}
    return pack_leaf(value, serde)


def pack_channels(values: Mapping[str, Any], serde: Any, *, whole: bool) -> dict[str, Tree]:
    """Return a tree for each channel of a checkpoint. `whole`: each is a single leaf."""
    depth = 0 if whole else _DEPTH_MAX - 1
    return {plain_name(channel): pack_tree(value, serde, depth) for channel, value in values.items()}


def plain_name(channel: str) -> str:
    """Return the name of a channel as a plain str, because msgspec refuses subclasses."""
    return str.__str__(channel)


def pack_leaf(value: Any, serde: Any) -> bytes:
    """Return a value that is serialized as a whole."""
    kind, data = serde.dumps_typed(value)
    return ("" if kind == "msgpack" else kind).encode() + b"\x00" + bytes(data)


def unpack_tree(tree: Tree, serde: Any) -> Any:
    """Return the value of a tree without chunks."""
    if isinstance(tree, list):
        return [unpack_tree(item, serde) for item in tree]
    if isinstance(tree, dict):
        return {key: unpack_tree(item, serde) for key, item in tree.items()}
    kind, _, data = tree.partition(b"\x00")
    return serde.loads_typed((kind.decode() or "msgpack", data))


class Splitter:
    """Cuts trees into chunks.

    Args:
        known: names of chunks that are already stored.
        bytes_max: the limit for all new chunks together; None: there is none.
        secret: keys the hashes that name the chunks. Without one, a name confirms a guess of its chunk.
    """

    def __init__(
        self, known: Container[bytes] = (), bytes_max: int | None = None, secret: bytes = b""
    ) -> None:
        self._secret = secret
        self._known = known
        self._left_bytes = math.inf if bytes_max is None else bytes_max
        self.made: Chunks = {}

    def cut(self, tree: Tree) -> Tree:
        """Return the tree with names in place of its chunks."""
        if isinstance(tree, dict):
            return {key: self.cut(item) for key, item in tree.items()}
        return [self._split_off(item) for item in tree] if isinstance(tree, list) else tree

    def _split_off(self, item: Tree) -> Tree:
        if not isinstance(item, bytes) or not _CHUNK_BYTES_MIN <= len(item) <= _CHUNK_BYTES_MAX:
            return item
        reference = chunk_reference(item, self._secret)
        name = bytes(reference.data)
        if name not in self._known and name not in self.made:
            if len(self.made) == _CHUNKS_MAX or len(item) > self._left_bytes:
                return item
            self.made[name] = item
            self._left_bytes -= len(item)
        return reference


def chunk_reference(chunk: bytes, secret: bytes) -> msgspec.msgpack.Ext:
    """Return the reference that replaces a chunk in a tree. Its `data` is the chunk's name."""
    return msgspec.msgpack.Ext(_NAME, hashlib.blake2b(chunk, digest_size=_NAME_BYTES, key=secret).digest())


def shrink(content: bytes) -> bytes:
    """Compress the content of a row."""
    options = _SMALL if len(content) <= _SMALL_BYTES_MAX else _LARGE
    return zstd.compress(content, options=options, zstd_dict=_WORDS).removeprefix(FRAME)


def grow(value: bytes) -> bytes:
    """Decompress the value of a row. Raises DataLossError."""
    try:
        return zstd.decompress(FRAME + value, zstd_dict=_WORDS)
    except zstd.ZstdError as error:
        raise DataLossError(f"a part of a stored value is damaged: {error}") from error


def size_of(tree: Tree) -> int:
    """Return the bytes of a tree without chunks."""
    if isinstance(tree, dict):
        return sum(map(size_of, tree.values()))
    return sum(map(len, tree)) if isinstance(tree, list) else len(tree)


def rough_size(value: Any, depth: int = _DEPTH_MAX) -> int:
    """Return about how many bytes a value will take, without a look into its objects."""
    if depth and type(value) is dict:
        return sum(rough_size(item, depth - 1) for item in value.values())
    if isinstance(value, list | dict):
        return len(value) * _ITEM_BYTES
    return len(value) if isinstance(value, str | bytes) else _ITEM_BYTES


def detached(value: Any, depth: int = _DEPTH_MAX) -> Any:
    """Return a value with copies of the lists and dicts that `pack_tree` walks through."""
    if depth and type(value) is dict:
        return {key: detached(item, depth - 1) for key, item in value.items()}
    return value.copy() if type(value) in (list, dict, set) else value


def names_in(tree: Tree) -> Iterator[bytes]:
    """Yield the names of the chunks of a tree."""
    if isinstance(tree, msgspec.msgpack.Ext):
        yield bytes(tree.data)
    elif isinstance(tree, list | dict):
        for item in tree.values() if isinstance(tree, dict) else tree:
            if isinstance(item, msgspec.msgpack.Ext):  # a generator for each message would take longer
                yield bytes(item.data)
            elif not isinstance(item, bytes):
                yield from names_in(item)


def fill(tree: Tree, chunks: Mapping[bytes, bytes]) -> Tree:
    """Return the tree with its chunks in place of their names. Raises DataLossError if one is missing."""
    if isinstance(tree, msgspec.msgpack.Ext):
        chunk = chunks.get(bytes(tree.data))
        if chunk is None:
            raise DataLossError(f"a part of a stored value is missing: {bytes(tree.data).hex()}")
        return chunk
    if isinstance(tree, dict):
        return {key: fill(item, chunks) for key, item in tree.items()}
    return [fill(item, chunks) for item in tree] if isinstance(tree, list) else tree
