"""Lists by their owners the files that 0.8.0 and earlier have written, and unlists those they have deleted.

Until then, a search by owner notices that the list has the wrong length, and reads all files.
"""

from __future__ import annotations

from contextlib import suppress

from raftstate._util.logs import hiding_logger
from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.change import Change, commit, unmoved
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store, Timeout, is_moving
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.files.files import Files
from raftstate.protocol.operations import Delete, Put

log = hiding_logger("raftstate.models")


async def migrate_files(store: Store, timeout: Timeout) -> None:
    """Give each file one row in the list by owners, and delete all other rows of that list."""
    if await is_moving(store, timeout):  # the move changes these keys, and nobody reads them meanwhile
        return
    files = Files(store, timeout)

    def wanted_keys(row: Row | None) -> set[bytes]:
        return set() if row is None else {files.owner_key(files.heads.of_row(row))}

    async def repair(item: tuple[Element, set[bytes]]) -> None:
        id, keys = item
        key = files.heads.key("record", id)

        async def prepare() -> Change:
            row = await store.get(key, timeout=timeout)
            wanted = wanted_keys(row)
            puts = [Put(each, b"", owner=None if row is None else row.owner) for each in wanted]
            return Change((unmoved(key, row),), (*puts, *map(Delete, keys - wanted)))

        try:
            await commit(store, prepare, timeout=timeout)
        except DataLossError as error:
            log.error("file %.200r may be missing from its owner's list: %s", id, error)

    with suppress(PermissionDeniedError):  # a role for the other models
        # A correct key occurs twice: once as a row, and once for its file. So only the others remain.
        listed = scan(store, *files.heads.span("owner"), keys_only=True, timeout=timeout)
        wrong = {row.key async for row in listed}
        to_repair: dict[Element, set[bytes]] = {}
        async for row in scan(store, *files.heads.span("record"), timeout=timeout):
            try:
                wrong ^= wanted_keys(row)
            except DataLossError:
                to_repair[unpack(row.key)[-1]] = set()
        for key in wrong:
            to_repair.setdefault(unpack(key)[-1], set()).add(key)
        await gather_in_batches(repair, [*to_repair.items()])
