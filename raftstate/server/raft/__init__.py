"""The Raft algorithm without I/O, clock, asyncio or randomness of its own.

Messages and ticks go in. What must be stored, sent and applied comes out (`RawNode.ready`). This package may
import only the standard library and msgspec; a test checks it.
"""
