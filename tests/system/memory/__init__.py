"""Shows that no calls take a node's memory beyond its bound.

    python -m tests.system.memory --nodes 3 --callers 1000 --memory 128

methods   the methods that a node serves
cases     for each, the smallest requests with the largest answers
doors     one call through each port
flood     many at once, and then a restart

`small_calls` goes on beside them.
"""
