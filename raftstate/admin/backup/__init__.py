"""Backups of a cluster in a folder or a bucket. They are taken through the client; nodes do nothing special.

`layout` defines the files in a location, `writer` writes them, and `reader` reads them for a restore.
Encryption keys are stored separately: see `key_file`.
"""
