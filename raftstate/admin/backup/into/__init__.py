"""Copies a backup, or another store, into a running store. `restore_into` has the entry points."""
