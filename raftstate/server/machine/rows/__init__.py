"""The machine's tables, and the format of their rows."""
