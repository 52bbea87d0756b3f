"""Compatibility tests: later commits keep everything that a release offers, and can open its data
directories.

These commits brought new formats:

    since       directory format    machine version    backup format
    591387e     1                   3                  none
    2660f6b     1                   4                  1
    80b79b49    2                   5                  1
    964cd558    3                   6                  2

Only a backup with --with-users has backup format 3. 445a29ab is the first release that writes it. The folder
`backups` has an earlier one.

Only a store with a long key, a long lease or a raised revision has machine version 7 and directory format 4,
and only a backup with a long key has backup format 4. No release writes them yet.

Each release has a folder here, named after its commit. So have two commits between releases:

    folder      released    has the formats of
    591387e     yes         591387e
    316fe7e     yes         2660f6b
    ec38c40     no          80b79b49
    1e0f204     no          964cd558
    05b4839f    yes         964cd558
    ef8d5cf5    yes         964cd558
    99c2b6cc    yes         964cd558
    434de23a    yes         964cd558
    23b75639    yes         964cd558
    445a29ab    yes         964cd558
    708c6cac    yes         964cd558

05b4839f has stores with every model, ef8d5cf5 has stores with plain jobs that wait, and 99c2b6cc has stores
with typed jobs. The jobs of 434de23a have a stored order, labels, rounds and an agent's chat. 23b75639 has
held and cancelled jobs, keys with a TTL, and PostgreSQL's schema 4. 445a29ab has etcd's API, a backup with
users, an export with chats, and jobs with interrupted steps, warnings and time rows. 708c6cac has the longest
keys, of 480 bytes, and one of them has the longest lease, of a day.
`docs/upgrading.md` has the versions of the releases.

Most tests use only checked-in files. Those that run an old release beside this code take it from the git
history, and skip without that.

**If a test fails**, its message names the missing argument, field or setting. Restore that. Never edit a
release's files to make a test pass. `offer.py` knows the modules in which these names are defined. If such a
module moves, update `offer.py`.

**For a new release** with another data format, or with more features to keep:

1. Check out its commit elsewhere and set it up with all extras, as `make_data.py` describes.
2. Create its folder, which takes a minute or two: `../old/.venv/bin/python tests/compat/make_data.py
   tests/compat/COMMIT`. If it stores models or jobs in a new way, also run `with_models.py`, `with_waits.py`,
   `with_typed.py`, `with_lasting.py`, `with_cancels.py` or `with_interrupted.py`, as they describe.
3. Add it to the tables above and in `docs/upgrading.md`, name it as `NEWEST` in `releases.py`, and commit the
   folder. Where a test takes seconds, `make test` runs it only for the oldest and the newest release, and
   `make test-slow` for the rest.
"""
