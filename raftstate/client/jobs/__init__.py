"""Gives typed jobs a client: their workers, and the driver for tests."""
