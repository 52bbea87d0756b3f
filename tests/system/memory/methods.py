"""The methods that a node serves, from its own tables."""

from unittest.mock import Mock

from raftstate.server.rpc.etcd.methods import methods_of as etcds_methods
from raftstate.server.rpc.methods import PACKAGE, StreamMethod, methods_of

_OWN = methods_of(Mock())
OWN_STREAMS = {name for name, method in _OWN.items() if isinstance(method, StreamMethod)}
ETCDS = {method.path: method for method in etcds_methods(Mock())}
PATHS = {*(f"/{PACKAGE}.{name}" for name in _OWN), *ETCDS}
