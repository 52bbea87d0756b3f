"""Writing the rows of a restore."""

import pytest

import raftstate
from raftstate.admin.backup.into.row_writer import KEYS_AT_ONCE, RestoredKeys, RowWriter
from raftstate.admin.expiring_keys import RunningLeases


async def test_a_key_of_an_etcd_that_is_too_long_is_named(tmp_path):
    keys = [*(b"%d" % number for number in range(KEYS_AT_ONCE)), b"long/" * 500]
    async with raftstate.connect_async(f"sqlite:///{tmp_path}/store.db", timeout=60) as store:
        writer = RowWriter(store, RestoredKeys(), RunningLeases(store).end_ms)
        with pytest.raises(raftstate.InvalidArgumentError, match=r"b'long/.* has 2500 bytes.* so far: 500"):
            await writer.write_each(raftstate.KeyValue(key, b"", 1, 1, 1, 0) for key in keys)
