"""Errors of payloads, grouped by what the caller can do. The status code tells them apart on the wire."""

from __future__ import annotations

from typing import ClassVar

import grpc


class PayloadError(Exception):
    """Base class of these errors."""

    code: ClassVar[grpc.StatusCode]
    reason: ClassVar[str]


class PayloadAbsent(PayloadError):
    """Nobody on the way up has the payload. Somebody must upload it."""

    code, reason = grpc.StatusCode.NOT_FOUND, "PAYLOAD_NOT_FOUND"


class PayloadUnavailable(PayloadError):
    """The payload cannot be delivered now. What has arrived is kept: ask again later."""

    code, reason = grpc.StatusCode.UNAVAILABLE, "PAYLOAD_UNAVAILABLE"


class PayloadPostponed(PayloadUnavailable):
    """The limits of this process's own link forbid the download, usually for hours."""


class PayloadDamaged(PayloadError):
    """The content does not match the digest, and was given up. Begin again."""

    code, reason = grpc.StatusCode.DATA_LOSS, "PAYLOAD_CORRUPT"


class NoRoom(PayloadError):
    """The disk, or the limit for payloads, has too little space. Somebody must make room."""

    code, reason = grpc.StatusCode.RESOURCE_EXHAUSTED, "PAYLOAD_NO_SPACE"
