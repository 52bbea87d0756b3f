"""Tools for operators: backups, diagnosis, and work on a stopped node."""
