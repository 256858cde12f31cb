"""The errors of the client, and the conversion of a gRPC status into one of them.

In messages, a word between backticks is a field of `Context` or of the request.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

ETAG_MISMATCH = "ETAG_MISMATCH"
NOT_LEADER = "NOT_LEADER"
OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"
POLICIES_NOT_CURRENT = "POLICIES_NOT_CURRENT"
TUNNEL_FAILED = "TUNNEL_FAILED"

_DETAILS_KEY = "grpc-status-details-bin"
_REPEAT_LATER = "the message names the cause; repeat later"
# Advice if the controller's answer contains no next step, by status and by reason.
_NEXT_STEPS: Mapping[grpc.StatusCode | str, str] = {
    "SEVERITY_LIMIT_EXCEEDED": "take a fixed release, or accept the risk with `souverixctl create exemption`",
    grpc.StatusCode.INVALID_ARGUMENT: "correct the input",
    grpc.StatusCode.NOT_FOUND: "`souverixctl get …` lists what this controller knows; recent writes at other"
    " controllers may not have arrived here yet",
    grpc.StatusCode.ALREADY_EXISTS: "choose another id, or change the existing resource",
    grpc.StatusCode.ABORTED: "read the resource again to get its new `etag`, then repeat",
    grpc.StatusCode.FAILED_PRECONDITION: "meet the condition that the message names, then repeat; if it is about the"
    " master-of-record, see `souverixctl get authority`",
    grpc.StatusCode.PERMISSION_DENIED: "the message says what is missing; `souverixctl auth whoami` shows your"
    " identity and your roles at the controller",
    grpc.StatusCode.UNAUTHENTICATED: "prove your identity with `tls` or `token_file`; without TLS, on the"
    " controller's host, `principal` is enough",
    grpc.StatusCode.RESOURCE_EXHAUSTED: "repeat later",
    grpc.StatusCode.UNAVAILABLE: "check that a controller listens at this address; `server` accepts several"
    " addresses, separated by commas",
    grpc.StatusCode.DEADLINE_EXCEEDED: "repeat with a longer `timeout_s`",
    grpc.StatusCode.UNIMPLEMENTED: "this controller is of an earlier release, or does not serve this: compare the"
    " versions in `souverixctl --version` and `souverixctl federation status`",
    "CERTIFICATE_AUTHORITY_WITHDRAWN": "ask a fleet-admin for a token, and give it to `souverixctl auth join`",
    "DOMAIN_OUT_OF_SCOPE": "use `server` to ask that domain's own controller, or one above it",
    "HISTORY_UNAVAILABLE": "choose a later time; `souverixctl get audit` lists earlier decisions",
    "LINK_DOWN": "repeat when the link is up again (see `souverixctl federation status`), or use `server` to ask the"
    " controller on the other side of the link",
    "NOT_CURRENT": "`souverixctl federation status` shows what is out of reach; use `server` to ask the domain's own"
    " controller, or remove `current`",
    POLICIES_NOT_CURRENT: "`souverixctl federation status` shows what is out of reach; remove `current` to get an"
    " answer based on the policies that are known here",
}


class ClientError(Exception):
    """An error with its cause. `next_step` is advice, or empty if the message is enough."""

    #: True if a write may have been committed although the call failed, by its last attempt or by an earlier one.
    outcome_unknown = False

    def __init__(self, message: str, next_step: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.next_step = next_step


class BadInput(ClientError):
    """The input is invalid. Nothing was sent."""


class WaitedTooLong(ClientError):
    """The operation did not finish in time. It may still finish later."""


class Refused(ClientError):
    """A call ended with a gRPC status other than OK. `details` is the status with its google.rpc details, encoded."""

    def __init__(
        self, code: grpc.StatusCode, message: str, method: str, address: str, details: bytes = b""
    ) -> None:
        self.code = code
        self.method = method
        self.address = address
        #: The machine-readable reason, such as "ETAG_MISMATCH", or empty.
        self.reason = ""
        #: What the controller says about the reason.
        self.metadata: dict[str, str] = {}
        #: Invalid fields of the request, each as "field: description", unless the message says the same.
        self.violations: list[str] = []
        self.retry_after_s: float | None = None
        with suppress(DecodeError):  # The status itself is enough.
            self._read(status_pb2.Status.FromString(details))
        self.outcome_unknown = _may_have_succeeded(code, self.reason)
        advice = _NEXT_STEPS.get(self.reason) or _NEXT_STEPS.get(code, "see the controller's log")
        if code is grpc.StatusCode.UNAVAILABLE and self.reason not in _NEXT_STEPS and self.reason:
            advice = _REPEAT_LATER  # A controller answered, so the address is correct.
        super().__init__(message or "no message", self.metadata.pop("next_step", "") or advice)

    @classmethod
    def of(cls, error: Any, method: str, address: str) -> Refused:
        """Converts the error of a gRPC call."""
        details = dict(error.trailing_metadata() or ()).get(_DETAILS_KEY, b"")
        return cls(error.code(), error.details() or "", method, address, details)

    def _read(self, status: status_pb2.Status) -> None:
        info = error_details_pb2.ErrorInfo()
        request = error_details_pb2.BadRequest()
        retry = error_details_pb2.RetryInfo()
        for detail in status.details:
            if detail.Unpack(info):
                self.reason, self.metadata = info.reason, dict(info.metadata)
            elif detail.Unpack(request):
                self.violations += [
                    f"{each.field}: {each.description}"
                    for each in request.field_violations
                    # A description often repeats the message, or its beginning.
                    if not status.message.startswith(each.description)
                ]
            elif detail.Unpack(retry):
                self.retry_after_s = retry.retry_delay.ToMicroseconds() / 1e6

    @property
    def is_retryable_elsewhere(self) -> bool:
        """True if another replica may answer."""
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
