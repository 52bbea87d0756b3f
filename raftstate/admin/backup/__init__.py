"""Backups of a cluster in a folder or a bucket. They are taken through the client; nodes do nothing special.

A *location* is the folder or bucket that holds the backups of one cluster. `layout` defines its files,
`writer` writes them, and `reader` reads them for a restore. Encryption keys are stored separately: see
`key_file`.
"""
