"""The chats of OpenAI's agents, Claude's agent SDK and Pydantic AI, for programs without these frameworks.

The modules `*_rows` have what a framework's store shares with `raftstate export` and `raftstate import`. The
modules `*_lines` have the lines of an export.
"""
