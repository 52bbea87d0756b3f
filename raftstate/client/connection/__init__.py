"""Reaches the nodes: URLs, transports, tokens, and the search for the leader."""
