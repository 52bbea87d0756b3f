"""The commands for operators: members, users, keys, backups and repair."""
