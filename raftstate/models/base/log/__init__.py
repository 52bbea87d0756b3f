"""Logs of entries, each stored once. Conversations and events are kept in them."""
