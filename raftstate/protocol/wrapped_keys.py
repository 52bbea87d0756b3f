"""The prefix of the encryption keys in a store. Clients write them below it, wrapped by a master key.

They are ordinary rows, with three exceptions: no range delete removes them, a delete of one also erases its
history, and a backup keeps only their current values. This module imports none of our modules.
"""

PREFIX = b"\x07keys\x00"
"""The prefix of all rows that hold wrapped keys."""
END = b"\x07keys\x01"
"""The first key after those rows."""
RANGE_REFUSAL = (
    "this range holds encryption keys, and without them no encrypted value or backup can be read; nothing was"
    " deleted; delete the ranges before and after them"
)
REQUIRED = PREFIX + b"required"
"""While this row exists, the store refuses puts without a key in `needs`. So nobody writes clear text."""
CLEAR_TEXT = b"\x07keys\x01clear"
"""Nobody writes this key. While `REQUIRED` exists, its erase removes the pairs of all keys from the answers
that nodes keep for repeated requests. Those would otherwise hold values in clear long after a move.
"""
