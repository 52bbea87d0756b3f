"""The Raft log on disk. It is durable at every commit."""
