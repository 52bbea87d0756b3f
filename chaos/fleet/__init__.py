"""The scenario `fleet`: hundreds of services, each with a client of its own, through faults of the nodes.

`member` is the program under test, `play` does the faults, and `verdict` judges.
"""
