"""The node: Raft, the state machine, storage, and the services on top of them.

Import nothing here. Otherwise importing the Raft core would load LMDB and gRPC.
"""
