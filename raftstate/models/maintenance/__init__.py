"""Maintenance across all models: deleting expired rows, and encrypting existing ones."""
