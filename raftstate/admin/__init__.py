"""What operators do to a store from outside: backups, diagnosis, and work on a stopped node."""
