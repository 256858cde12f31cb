"""Client errors, and their conversion from gRPC statuses.

In error messages, a word in backticks refers to a `Context` field or a request field.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

ETAG_MISMATCH = "ETAG_MISMATCH"
MANUAL_CHANGE = "MANUAL_CHANGE"
NOT_LEADER = "NOT_LEADER"
OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"
POLICIES_NOT_CURRENT = "POLICIES_NOT_CURRENT"
TUNNEL_FAILED = "TUNNEL_FAILED"

_DETAILS_KEY = "grpc-status-details-bin"
_RETRY_LATER = "retry later"
_JOIN_AGAIN = "ask a fleet-admin for a join token and pass it to `souverixctl auth join`"
# Default hints by status code and error reason, used if the controller sends none. An empty string means no hint.
_NEXT_STEPS: Mapping[grpc.StatusCode | str, str] = {
    "SEVERITY_LIMIT_EXCEEDED": (
        "use another release, provide any missing SBOM or advisory feed, "
        "or accept a listed vulnerability with `souverixctl create exemption`"
    ),
    grpc.StatusCode.INVALID_ARGUMENT: "",
    grpc.StatusCode.NOT_FOUND: (
        "check the name with `souverixctl get …`; a resource that was just created at another controller "
        "may not have synced yet"
    ),
    grpc.StatusCode.ALREADY_EXISTS: "choose a different ID, or update the existing resource",
    grpc.StatusCode.ABORTED: "fetch the resource again and retry with its new `etag`",
    grpc.StatusCode.FAILED_PRECONDITION: "",
    grpc.StatusCode.PERMISSION_DENIED: "check your identity and roles with `souverixctl auth whoami`",
    grpc.StatusCode.UNAUTHENTICATED: (
        "authenticate with `tls` or `token_file`; for a local connection without TLS, set `principal`"
    ),
    grpc.StatusCode.RESOURCE_EXHAUSTED: "retry later",
    grpc.StatusCode.UNAVAILABLE: (
        "check that a controller is listening on this address; `server` accepts multiple comma-separated addresses"
    ),
    grpc.StatusCode.DEADLINE_EXCEEDED: "retry with a longer `timeout_s`",
    grpc.StatusCode.UNIMPLEMENTED: (
        "the controller or the domain's master-of-record may be too old; compare `souverixctl --version` with "
        "`souverixctl get controllers`"
    ),
    "CERTIFICATE_AUTHORITY_WITHDRAWN": _JOIN_AGAIN,
    "CERTIFICATE_REVOKED": _JOIN_AGAIN,
    "DOMAIN_OUT_OF_SCOPE": "use `server` to connect to that domain's controller or one of its ancestors",
    "HISTORY_UNAVAILABLE": "choose a later time, or use `souverixctl get audit` to see earlier changes",
    "LINK_DOWN": (
        "retry when the link is back up (see `souverixctl federation status`), or use `server` to "
        "connect to the controller on the other side of the link"
    ),
    "NOT_CURRENT": (
        "use `server` to connect to the domain's own controller, or remove `current`; `souverixctl "
        "federation status` shows which controllers are unreachable"
    ),
    POLICIES_NOT_CURRENT: (
        "remove `current` to use the last known policies; `souverixctl federation status` shows which "
        "controllers are unreachable"
    ),
    "STATE_DIFF_INTERRUPTED": _RETRY_LATER,
}


class ClientError(Exception):
    """The base class for client errors. `next_step` is an optional hint on how to fix the problem."""

    #: Whether any attempt of the failed write may nevertheless have been committed.
    outcome_unknown = False

    def __init__(self, message: str, next_step: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.next_step = next_step

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling passes `args` to the constructor, whose signature differs in subclasses.
        return type(self).__new__, (type(self), *self.args), self.__dict__


class BadInput(ClientError):
    """The input is invalid. Nothing was sent."""


class WaitedTooLong(ClientError):
    """The operation did not finish in time. It may still finish later."""


class ResultsPending(WaitedTooLong):
    """Some of a command's results did not arrive in time. `nodes` has the IDs of the nodes known to be pending."""

    def __init__(self, message: str, next_step: str, nodes: Sequence[str]) -> None:
        super().__init__(message, next_step)
        self.nodes = nodes


class ApiError(ClientError):
    """An RPC failed with a non-OK gRPC status. `details` is the serialized `google.rpc.Status`."""

    def __init__(self, code: grpc.StatusCode, message: str, method: str, address: str, details: bytes = b"") -> None:
        self.code = code
        self.method = method
        self.address = address
        #: The machine-readable reason, such as "ETAG_MISMATCH", or empty.
        self.reason = ""
        #: Additional details from the controller's `ErrorInfo`.
        self.metadata: dict[str, str] = {}
        #: Invalid request fields as "field: description", excluding any that the message already describes.
        self.violations: list[str] = []
        self.retry_after_s: float | None = None
        with suppress(DecodeError):  # The code and message are still usable without the details.
            self._parse_details(status_pb2.Status.FromString(details))
        self.outcome_unknown = _may_have_succeeded(code, self.reason)
        advice = _NEXT_STEPS.get(self.reason) or _NEXT_STEPS.get(code, "see the controller's log")
        if code is grpc.StatusCode.UNAVAILABLE and self.reason not in _NEXT_STEPS and self.reason:
            advice = _RETRY_LATER  # A controller responded, so the address is correct.
        super().__init__(message or "no message", self.metadata.pop("next_step", "") or advice)

    @classmethod
    def of(cls, error: Any, method: str, address: str) -> ApiError:
        """Creates an instance from a gRPC error."""
        details = dict(error.trailing_metadata() or ()).get(_DETAILS_KEY, b"")
        return cls(error.code(), error.details() or "", method, address, details)

    def _parse_details(self, status: status_pb2.Status) -> None:
        info = error_details_pb2.ErrorInfo()
        request = error_details_pb2.BadRequest()
        retry = error_details_pb2.RetryInfo()
        for detail in status.details:
            if detail.Unpack(info):
                self.reason, self.metadata = info.reason, dict(info.metadata)
            elif detail.Unpack(request):
                self.violations += [
                    f"{violation.field}: {violation.description}"
                    for violation in request.field_violations
                    # A description often repeats the start of the message.
                    if not status.message.startswith(violation.description)
                ]
            elif detail.Unpack(retry):
                self.retry_after_s = retry.retry_delay.ToMicroseconds() / 1e6

    @property
    def is_retryable_elsewhere(self) -> bool:
        """Whether the request may succeed on another replica."""
        if self.reason in (POLICIES_NOT_CURRENT, TUNNEL_FAILED):
            return False
        return self.code is grpc.StatusCode.UNAVAILABLE or self.reason == NOT_LEADER


def _may_have_succeeded(code: grpc.StatusCode, reason: str) -> bool:
    """Returns whether a write that ended with this status may have been committed."""
    if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED):
        # Without a reason, the status comes from gRPC or a proxy, and not from a controller.
        return reason in ("", OUTCOME_UNKNOWN, "RESPONSE_TOO_LARGE")
    return code in (
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.UNKNOWN,
    )
