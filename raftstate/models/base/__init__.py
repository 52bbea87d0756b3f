"""What all models build on: the store's interface, keys, records, logs, claims, owners and TTLs."""
