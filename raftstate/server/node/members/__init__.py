"""The cluster's members: first starts, membership changes, and which peers may connect."""
