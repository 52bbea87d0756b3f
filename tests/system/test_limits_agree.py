"""Client and server have the same limits. Each defines them, because the client knows only the published
interface.
"""

from __future__ import annotations

import pytest

from raftstate.client.connection import errors
from raftstate.client.connection import url as client_url
from raftstate.config import settings
from raftstate.config.folder import CLIENT_PORT_DEFAULT, HOST
from raftstate.models.workflow import checkpoints
from raftstate.pb.v1 import common_pb2, pipeline_pb2
from raftstate.protocol import limits
from raftstate.server.machine import limits as machine_limits
from raftstate.server.node import service
from raftstate.server.node.members import change_rules
from raftstate.server.rpc import kv, refusals, server
from raftstate.supervisor import NODES_DEFAULT


@pytest.mark.parametrize(
    "name",
    [
        "KEY_BYTES_MAX",
        "SHORT_KEY_BYTES_MAX",
        "VALUE_BYTES_MAX",
        "BATCH_COMMANDS_MAX",
        "BATCH_BYTES_MAX",
        "SESSION_WINDOW",
        "TXN_OPERATIONS_MAX",
        "LEASE_TTL_MS_MIN",
        "LEASE_TTL_MS_MAX",
        "SHORT_LEASE_TTL_MS_MAX",
    ],
)
def test_client_and_state_machine_have_the_same_limits(name: str) -> None:
    assert getattr(limits, name) == getattr(machine_limits, name)


def test_the_largest_message_of_a_client_fits_into_a_server_s_limit() -> None:
    assert limits.MESSAGE_BYTES_MAX == server.RECEIVE_BYTES_MAX


def test_the_largest_command_fits_into_a_batch_with_the_largest_head() -> None:
    most = (1 << 64) - 1
    head = pipeline_pb2.CommandBatch(
        cluster_id=most,
        session=common_pb2.SessionId(index=most, nonce=most),
        floor=most,
        given_up=range(most - machine_limits.SESSION_WINDOW, most),
        timeout_ms=(1 << 32) - 1,
    )
    command_head_bytes = 1 + 5  # tag and length
    batch_bytes = head.ByteSize() + command_head_bytes + limits.COMMAND_BYTES_MAX
    assert batch_bytes <= machine_limits.VALUE_BYTES_MAX + machine_limits.BATCH_HEAD_BYTES_MAX
    assert machine_limits.VALUE_BYTES_MAX + machine_limits.BATCH_HEAD_BYTES_MAX <= server.RECEIVE_BYTES_MAX


def test_a_scan_asks_for_pages_of_the_size_that_a_node_returns() -> None:
    assert limits.PAGE_PAIRS_MAX == kv.RANGE_PAIRS_MAX


def test_a_checkpoint_s_row_may_be_as_large_as_a_value() -> None:
    assert checkpoints.ROW_BYTES_MAX == machine_limits.VALUE_BYTES_MAX


def test_client_and_server_use_the_same_name_for_the_error_trailer() -> None:
    assert errors.TRAILER == refusals.TRAILER


def test_client_and_server_have_the_same_defaults() -> None:
    assert limits.TIMEOUT_S_DEFAULT == service.TIMEOUT_S_DEFAULT
    assert limits.MAX_LAG_MS_DEFAULT == service.STALENESS_MS_DEFAULT


def test_the_default_url_names_the_ports_of_a_local_cluster() -> None:
    ports = range(CLIENT_PORT_DEFAULT, CLIENT_PORT_DEFAULT + NODES_DEFAULT)
    assert client_url.endpoints_of(client_url.URL_DEFAULT) == tuple(f"{HOST}:{port}" for port in ports)


def test_settings_and_leader_allow_the_same_number_of_members() -> None:
    assert settings.VOTERS_MAX == change_rules.VOTERS_MAX
    assert settings.MEMBERS_MAX == change_rules.VOTERS_MAX + change_rules.LEARNERS_MAX
