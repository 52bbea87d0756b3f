"""The calls that open models: for asyncio, and for threads."""
