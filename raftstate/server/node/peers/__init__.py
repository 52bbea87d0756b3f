"""Communication between nodes: messages, their framing, and the connections."""
