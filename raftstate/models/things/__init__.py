"""Describes the rows of all models, for the tools that restore or repair them. Start with `things.Things`.

A *thing* is one object that a user can name, such as a job, a conversation or a file.
"""
