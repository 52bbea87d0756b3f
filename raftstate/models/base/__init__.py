"""The base of all models: the store's interface, keys, records, logs, claims, owners and TTLs."""
