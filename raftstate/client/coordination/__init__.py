"""Leases, locks and elections."""
