"""The state on disk, its checkpoints and its snapshots."""
