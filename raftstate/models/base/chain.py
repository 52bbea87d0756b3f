"""Delta chains: the form in which workflows and LangGraph's threads store their checkpoints.

A checkpoint is stored whole, or as the difference to an earlier one, which may itself be a difference. If
each were the difference to the one just before it, storage would be small, but a restore would read the whole
past. So checkpoints are numbered from the last whole one, and number n is the difference to n - 16^k, for the
largest power that divides n:

    0 <- 1 <- 2 ... <- 15
    0 <- 16 <- 17 ... <- 31
         16 <- 32 <- 33 ...

So number 10,000 depends on only about thirty others, and each change is stored about once per digit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import xxhash

from raftstate.errors import DataLossError
from raftstate.models.base.delta import compress, decompress, in_thread

FAN_OUT = 16
WHOLES_READ_MAX = 3
"""The limit for what a restore reads, as a multiple of the size of the whole state."""
_DIFFERENCE_SPEED = 16
"""Roughly how much faster identical data is processed than other data, because it is skipped."""


class Link(NamedTuple):
    """A stored checkpoint.

    Attributes:
        id: its id.
        owner: the name of its workflow or thread.
        parent: the id of the one before it; None: it is the first.
        base: the id of the one that `payload` is a difference to; None: the payload is the whole state.
        position: its number in the chain.
        size: bytes of the encoded state.
        checksum: of the encoded state, by `checksum`.
        payload: the compressed state; see `delta`.
        bases: the ids of all checkpoints that it was stored on, if they were recorded.
    """

    id: str
    owner: str
    parent: str | None
    base: str | None
    position: int
    size: int
    checksum: bytes
    payload: bytes
    bases: tuple[str, ...] = ()


Chain = tuple[Link, ...]
"""A checkpoint stored whole, followed by differences, each to the one before it."""
Read = Callable[[tuple[str, ...]], Awaitable[dict[str, Link]]]
"""Reads the checkpoints with these ids. Missing ones are left out, and it may return additional ones."""


class WholeSize(NamedTuple):
    """The size of a state, and its size when compressed whole. The defaults mean that nothing was
    measured.
    """

    size: int = 1
    whole_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Loaded:
    """An encoded state, and the chain that stores it. `whole_size`: of the last state compressed whole."""

    state: bytes
    chain: Chain
    whole_size: WholeSize = field(default=WholeSize(), kw_only=True)

    @property
    def id(self) -> str:
        """The id of the checkpoint."""
        return self.chain[-1].id


class Packed(NamedTuple):
    """A compressed state, ready to be stored.

    `chain`: the payload is the difference to the last link; empty: the payload is the whole state.
    `whole_size`: see `Loaded`.
    """

    payload: bytes
    position: int
    chain: Chain
    whole_size: WholeSize

    @property
    def base(self) -> str | None:
        """The id of the checkpoint that `payload` is a difference to; None: it is the whole state."""
        return self.chain[-1].id if self.chain else None

    def is_worthwhile(self, whole_bytes: float) -> bool:
        """Return whether the difference takes less room than the whole state, and restores about as fast."""
        read_bytes = stored_bytes(self.chain) + len(self.payload)
        return len(self.payload) < whole_bytes and read_bytes <= WHOLES_READ_MAX * whole_bytes


def checksum(state: bytes) -> bytes:
    """Return the checksum that is stored with an encoded state."""
    return xxhash.xxh3_128_digest(state)


def reach(chain: Chain) -> Chain:
    """Return the part of a chain that the next checkpoint builds on, if it continues from the end."""
    position = chain[-1].position + 1
    span = 1
    while position % (span * FAN_OUT) == 0:
        span *= FAN_OUT
    while len(chain) > 1 and chain[-1].position > position - span:
        chain = chain[:-1]
    return chain


def stored_bytes(chain: Chain) -> int:
    """Return how many bytes a restore of the chain's end reads."""
    return sum(len(link.payload) for link in chain)


async def pack(state: bytes, last: Loaded | None) -> Packed:
    """Compress a state as the difference to `last`, or to an earlier link of its chain.

    It is compressed whole if there is no `last`, or if the difference is not worthwhile.
    """
    difference = None
    if last is not None:
        chain = reach(last.chain)
        base = last.state
        if len(chain) < len(last.chain):
            base = await _state_of(chain)
        payload = await in_thread(len(state) // _DIFFERENCE_SPEED, compress, state, base)
        whole_size = last.whole_size
        difference = Packed(payload, last.chain[-1].position + 1, chain, whole_size)
        # Estimate the whole size from the last measurement, which usually saves compressing the state whole.
        # The estimate is never scaled up, because a larger state may still compress to the same size.
        if difference.is_worthwhile(whole_size.whole_bytes * min(1.0, len(state) / whole_size.size)):
            return difference
    whole = await in_thread(len(state), compress, state)
    whole_size = WholeSize(len(state), len(whole))
    if difference is not None and difference.is_worthwhile(len(whole)):
        return difference._replace(whole_size=whole_size)
    return Packed(whole, 0, (), whole_size)


async def load(id: str, read: Read, known: dict[str, Link], last: Loaded | None = None) -> Loaded | None:
    """Return a checkpoint's state, verified; None: there is no such checkpoint.

    Args:
        id: of the checkpoint.
        read: reads checkpoints from the store.
        known: checkpoints that need not be read.
        last: a checkpoint that was loaded before. If it is still stored as it was, it is returned.

    Raises:
        DataLossError: the checkpoint is damaged, or one that it depends on was deleted.
    """
    missing: str | None = None
    while True:
        links = known if id in known else known | await read((id,))
        if id not in links:
            return None
        link = links[id]
        if last is not None and last.chain[-1] == link:
            return last
        found = {id: link}
        while (base := link.base) is not None:
            if base not in links:
                links = links | await read((base, *link.bases))
            if base not in links or base in found:
                break
            link = links[base]
            found[base] = link
        if base is None:
            chain = (*reversed(found.values()),)
            return Loaded(await _state_of(chain), chain)
        if base == missing:
            raise DataLossError(
                f"checkpoint {id} of {link.owner!r} can't be restored: it is the difference to {base}, which"
                " was deleted; list() shows the others"
            )
        # Read again: a prune may just have stored this one whole.
        missing = base
        known = {}


async def _state_of(chain: Chain) -> bytes:
    """Return the encoded state at the end of a chain, verified. Raises DataLossError."""
    return await in_thread(chain[-1].size, _decompress_chain, chain)


def _decompress_chain(chain: Chain) -> bytes:
    state = b""
    for link in chain:
        what = f"checkpoint {link.id} of {link.owner!r}"
        try:
            state = decompress(link.payload, link.size, state)
        except DataLossError as error:
            raise DataLossError(f"{what}: {error}") from error
        found = checksum(state)
        if found != link.checksum:
            raise DataLossError(
                f"{what} has checksum {found.hex()}, not {link.checksum.hex()} as when it was saved"
            )
    return state
