"""Payload errors, grouped by how the caller can react. Each has a distinct gRPC status code."""

from typing import ClassVar

import grpc


class PayloadError(Exception):
    """Base class of payload errors."""

    code: ClassVar[grpc.StatusCode]
    reason: ClassVar[str]


class PayloadNotFound(PayloadError):
    """Neither this process nor any upstream controller has the payload. It must be uploaded first."""

    code, reason = grpc.StatusCode.NOT_FOUND, "PAYLOAD_NOT_FOUND"


class PayloadUnavailable(PayloadError):
    """The payload is temporarily unavailable. A retry resumes the partial download."""

    code, reason = grpc.StatusCode.UNAVAILABLE, "PAYLOAD_UNAVAILABLE"


class PayloadPostponed(PayloadUnavailable):
    """This process's uplink limits currently forbid the download, usually for hours."""


class PayloadCorrupt(PayloadError):
    """The content did not match its digest and was discarded. A retry starts from the beginning."""

    code, reason = grpc.StatusCode.DATA_LOSS, "PAYLOAD_CORRUPT"


class InsufficientSpace(PayloadError):
    """The payload does not fit on the disk or within the payload storage limit."""

    code, reason = grpc.StatusCode.RESOURCE_EXHAUSTED, "PAYLOAD_NO_SPACE"
