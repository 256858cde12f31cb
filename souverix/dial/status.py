"""Reads the details of a failed call."""

from __future__ import annotations

import contextlib
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

#: The trailing metadata key that holds a `google.rpc.Status`.
DETAILS = "grpc-status-details-bin"


def reason_of(error: grpc.RpcError) -> str:
    """Returns the `ErrorInfo.reason` with which a controller ended a call, or an empty string if it gave none."""
    return str(error_info_of(error).reason)


def error_info_of(error: grpc.RpcError) -> error_details_pb2.ErrorInfo:
    """Returns the `ErrorInfo` with which a controller ended a call, or an empty one if it gave none."""
    metadata: Any = error.trailing_metadata() or ()
    details = dict(metadata).get(DETAILS, b"")
    info = error_details_pb2.ErrorInfo()
    with contextlib.suppress(DecodeError):
        for each in status_pb2.Status.FromString(details).details:
            each.Unpack(info)
    return info
