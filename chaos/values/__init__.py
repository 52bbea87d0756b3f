"""The scenario `values`: counters, a mapping, a rate limit and a semaphore, while nodes and clients fail.

`member` is the program under test, `play` does the faults, and `verdict` judges.
"""
