"""The scenario `models`: jobs, chats, sessions and `forget` with encryption, under kills and wrong clocks.

`member` and `keeper` are the programs under test, and `clocks` shifts their time of day. `play` does the
faults, and `verdict` judges.
"""
