"""What can stand behind a client in place of a cluster: a node in a local folder, an etcd, a PostgreSQL."""
