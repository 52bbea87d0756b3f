"""The calls of the clients, by topic. `AsyncClient` inherits them all."""
