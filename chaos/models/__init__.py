"""The scenario `models`: jobs, chats, sessions and `forget` on an encrypted cluster, under kills.

`member` is the program under test, `play` does the faults, `verdict` judges, and `command` writes the report.
"""
