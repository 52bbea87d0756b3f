"""Saves the intact data of a damaged folder, for `recover`. It all happens in memory, without LMDB.

    found       reads the rows and log entries that match their checksums
    keys        decides which keys the checkpoint had, and finds other copies of their lost values
    replay      adds what was written after the checkpoint
    stand_in    replaces lost rows that the replay needs
    rebuild     writes the new state, and keeps the old files aside
    repair      repairs the models' lists, stops the jobs that have lost a part, and names the lost objects
    report      runs that repair on the folder, and keeps its report

For a SQLite file, `sqlite_pages` and `sqlite_rows` take the place of the first four.

A value is taken only if it is the key's current one. So nothing that was replaced or deleted comes back.
"""
