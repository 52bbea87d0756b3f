"""Saves the intact data of a damaged folder, for `recover`. It all happens in memory, without LMDB.

    found       reads the rows and log entries that match their checksums
    keys        decides which keys the checkpoint had, and finds other copies of their lost values
    replay      adds what was written after the checkpoint
    rebuild     writes the new state, and keeps the old files aside
    report      repairs the models' lists, and names the lost things

A value is taken only if it is the key's current one. So nothing that was replaced or deleted comes back.
"""
