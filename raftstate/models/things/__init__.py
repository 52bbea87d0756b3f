"""Describes the rows of all models, for the tools that work on all of them. Start with `things.MODELS`.

A *thing* is one object that a user can name, such as a job, a conversation or a file.
"""
