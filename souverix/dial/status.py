"""Extracts the error details from a failed RPC."""

import contextlib
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

#: The trailing metadata key that holds a `google.rpc.Status`.
STATUS_DETAILS_KEY = "grpc-status-details-bin"


def get_error_reason(error: grpc.RpcError) -> str:
    """Returns the `ErrorInfo.reason` of a failed RPC, or an empty string if there is none."""
    return str(get_error_info(error).reason)


def get_error_info(error: grpc.RpcError) -> error_details_pb2.ErrorInfo:
    """Returns the `ErrorInfo` of a failed RPC, or an empty message if there is none."""
    metadata: Any = error.trailing_metadata() or ()
    details = dict(metadata).get(STATUS_DETAILS_KEY, b"")
    info = error_details_pb2.ErrorInfo()
    with contextlib.suppress(DecodeError):
        for detail in status_pb2.Status.FromString(details).details:
            detail.Unpack(info)
    return info
