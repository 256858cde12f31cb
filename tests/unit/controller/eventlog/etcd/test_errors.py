"""Tests the classification of etcd RPC failures."""

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata

from controller.eventlog.etcd.errors import (
    AccessDenied,
    Compacted,
    EtcdError,
    EtcdRequestRejected,
    NoResponse,
    NotProposed,
    ReplyTooLarge,
    SpaceExceeded,
    TokenStale,
    translate_error,
)


@pytest.mark.parametrize(
    ("code", "details", "meaning"),
    [
        (StatusCode.UNAVAILABLE, "Connection reset by peer", NoResponse),
        (StatusCode.UNAVAILABLE, "etcdserver: leader changed", NoResponse),
        (StatusCode.UNAVAILABLE, "etcdserver: request timed out", NoResponse),
        (StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", NoResponse),
        (StatusCode.UNKNOWN, "raft: stopped", NoResponse),
        (StatusCode.INTERNAL, "", NoResponse),
        (StatusCode.CANCELLED, "", NoResponse),
        (StatusCode.UNAVAILABLE, "etcdserver: no leader", NotProposed),
        (StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests", NotProposed),
        (StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token", TokenStale),
        (StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty", TokenStale),
        (StatusCode.INVALID_ARGUMENT, "etcdserver: revision of auth store is old", TokenStale),
        (StatusCode.PERMISSION_DENIED, "etcdserver: permission denied", AccessDenied),
        (StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted", Compacted),
        (StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded", SpaceExceeded),
        (StatusCode.INVALID_ARGUMENT, "etcdserver: request is too large", EtcdRequestRejected),
        (StatusCode.RESOURCE_EXHAUSTED, "CLIENT: Received message larger than max (9 vs. 4)", ReplyTooLarge),
    ],
)
def test_grpc_status_maps_to_the_expected_error_class(code: StatusCode, details: str, meaning: type[EtcdError]) -> None:
    failure = translate_error(AioRpcError(code, Metadata(), Metadata(), details))
    assert type(failure) is meaning
