"""Our two promises: what any release has stored opens whole, and programs of the last release keep working.

These commits brought new formats:

    since       directory    machine version    backup    other
    591387e     1            3
    2660f6b                  4                  1
    80b79b49    2            5
    964cd558    3            6                  2
    714dd33d                                    3
    792462bf    4            7                  4
    bd7bbc58                                              export 1, PostgreSQL 1
    6127811c                                              SQLite 1, PostgreSQL 2
    b35ea76c                                              PostgreSQL 3
    28b3f0a7                                              PostgreSQL 4
    d3ede4eb                                              PostgreSQL 5
    caa44ee4                                              PostgreSQL 6

Only a backup with users has format 3, and only one with a long key has format 4.

Each release has a folder of samples, named after its commit; `docs/upgrading.md` has the versions. So have
ec38c40 and 1e0f204, which lie between releases. The other folders have samples of one subject. The modules
`make_*`, `with_*` and `compacted` say what each file holds, and how it was made.

`test_offer` and `test_manual` hold the names and the examples of the last release's manual. `broken` lists
those that we have broken on purpose.

Tests of stored data use only checked-in files. Those that need the last release's code or manual take it from
the git history, and skip without that.

**If a test fails**, mend the code, or add a migration. Never edit a release's files to make a test pass.

**For a new release:**

1. Check out its commit elsewhere and set it up with all extras, as `make_data.py` describes.
2. Create its folder, which takes a minute or two: `../old/.venv/bin/python tests/compat/make_data.py
   tests/compat/COMMIT`. If it stores models or jobs in a new way, also run `with_models.py`, `with_waits.py`,
   `with_typed.py`, `with_lasting.py`, `with_cancels.py` or `with_interrupted.py`, as they describe.
3. Add it to `docs/upgrading.md`, name it as `NEWEST` in `releases.py`, and commit the folder. Where a test
   takes seconds, `make test` runs it only for the oldest and the newest release, and `make test-all` for the
   rest.
"""
