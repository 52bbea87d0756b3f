"""Encryption in the client: nodes, their files and their backups see no value in clear.

    master key      never in the store                      `keyring`
    owners' keys    in the store, wrapped by a master key   `key_rows`; in a client: `keys`
    values          sealed by an owner's key                `sealing`

The store has a key of its own, for the values that belong to no owner. `client` seals each value on its way
out and opens it on its way in, so the models only name a row's owner (`models.base.ownership`). A row
whose owner was forgotten looks deleted, until a sweep deletes it (`forgetting`).
"""
