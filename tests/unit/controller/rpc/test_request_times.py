"""Tests validation of timestamps and durations in requests."""

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from controller.rpc.request_fields import check_times
from federation.errors import InvalidWrite
from souverix.v1 import command_pb2, node_pb2, policy_pb2

NO_TIME = node_pb2.Node(create_time=Timestamp(nanos=-1))


def history(start: Timestamp) -> Message:
    return node_pb2.ListEventsRequest(start_time=start)


def issue(ttl: Duration) -> Message:
    return command_pb2.IssueCommandRequest(ttl=ttl)


@pytest.mark.parametrize(
    "request_",
    [
        policy_pb2.GetPolicyRequest(name="x"),
        node_pb2.ListEventsRequest(),
        history(Timestamp()),
        history(Timestamp(seconds=253_402_300_799, nanos=999_999_999)),
        history(Timestamp(seconds=-62_135_596_800)),
        issue(Duration(seconds=-1, nanos=-1)),
        issue(Duration(seconds=315_576_000_000)),
    ],
)
def test_valid_times_are_accepted(request_: Message) -> None:
    check_times(request_)


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        (history(Timestamp(seconds=253_402_300_800)), "start_time"),
        (history(Timestamp(seconds=-62_135_596_801)), "start_time"),
        (history(Timestamp(nanos=-1)), "start_time"),
        (history(Timestamp(nanos=1_000_000_000)), "start_time"),
        (issue(Duration(seconds=315_576_000_001)), "ttl"),
        (issue(Duration(nanos=1_000_000_000)), "ttl"),
        (issue(Duration(seconds=1, nanos=-1)), "ttl"),
        (
            node_pb2.BatchUpdateNodesRequest(
                items=[node_pb2.UpdateNodeRequest(), node_pb2.UpdateNodeRequest(node=NO_TIME)]
            ),
            "items.node.create_time",
        ),
    ],
)
def test_invalid_times_are_rejected_with_their_field_path(request_: Message, field: str) -> None:
    with pytest.raises(InvalidWrite, match=f"^{field} must be a ") as exc_info:
        check_times(request_)
    assert exc_info.value.metadata["field"] == field
