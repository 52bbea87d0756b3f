"""The scenario `discovery`: a service registry, an election and mirrored settings, through outages.

`member` is the program under test, `play` does the faults, and `verdict` judges.
"""
