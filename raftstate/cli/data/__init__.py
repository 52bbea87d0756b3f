"""The commands for keys: put, get, txn, watch, lease and lock."""
