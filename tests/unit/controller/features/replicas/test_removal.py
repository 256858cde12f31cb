"""A failed replica removal tells the client whether it may have taken effect."""

from unittest.mock import AsyncMock, Mock

import pytest

from controller.errors.exceptions import WriteOutcomeUnknown
from controller.eventlog.etcd.errors import EtcdRequestRejected, EtcdUnavailable, OutcomeUnknown
from controller.eventlog.etcd_layout import KeyLayout
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.features.replicas.api import ReplicaMethods
from federation.errors import WrongState
from souverix.etcdrpc.etcdrpc_pb2 import Member, MemberListResponse
from souverix.v1.replica_pb2 import DeleteReplicaRequest, Replica


@pytest.mark.parametrize(
    ("member_error", "record_error", "expected"),
    [
        (EtcdRequestRejected("no quorum would remain"), None, WrongState),
        (OutcomeUnknown("no answer"), None, WriteOutcomeUnknown),
        (None, EtcdUnavailable("no member answers"), WriteOutcomeUnknown),
    ],
    ids=["rejected", "unanswered", "only the member was removed"],
)
async def test_failed_removal_raises_the_matching_error(
    member_error: Exception | None, record_error: Exception | None, expected: type[Exception]
) -> None:
    etcd, directory, leader = AsyncMock(), AsyncMock(), Mock()
    members = MemberListResponse(members=[Member(ID=2, peerURLs=["https://r2:2380"])])
    etcd.call.side_effect = [members, member_error]
    etcd.txn.side_effect = record_error
    directory.etcd = EtcdReplicas(etcd, KeyLayout("/souverix"))
    directory.read.return_value = {"r2": Replica(id="r2", member_address="r2:2380")}
    leader.journal.return_value = AsyncMock()
    methods = ReplicaMethods(leader, directory, Mock(), Mock())

    with pytest.raises(expected, match=str(member_error or record_error)):
        await methods.delete_replica(DeleteReplicaRequest(replica="r2"), Mock())
