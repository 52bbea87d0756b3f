"""A node's gRPC interface: services, conversion between messages and machine types, and error mapping.

It uses the node only through a protocol.
"""

import os

# Otherwise gRPC would log every failed handshake, and anybody could fill the log with them. gRPC reads this
# variable when it is imported.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
