"""Describes the rows of all models, for the tools that work on all of them. Start with `registry.MODELS`.

Each object, such as a job, a conversation or a file, is made of rows; `model` says how.
"""
