"""The single place where exceptions are mapped to gRPC statuses.

Every status carries an `ErrorInfo` with a reason, domain and metadata. Retryable statuses also carry a `RetryInfo`
(AIP-193).
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import grpc
from google.protobuf import any_pb2
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from controller.errors.exceptions import (
    OUTCOME_UNKNOWN,
    AccessDenied,
    CheckpointCorrupt,
    ForwardedStatus,
    JournalClosed,
    JournalOverloaded,
    ServiceError,
    SlowWatcher,
    WriteOutcomeUnknown,
)
from controller.eventlog.errors import CommitTooLarge, LogCorrupt, LogError
from controller.fleet.enrollment.errors import CertificateRequestRejected, EnrollmentRejected
from federation import errors as core
from souverix.formats.bundle.errors import InvalidBundle
from souverix.payloads.errors import PayloadError
from souverix.trust.errors import KeyUnavailable

#: The `ErrorInfo.domain` of every Souverix error.
ERROR_DOMAIN = "souverix.controller"

#: Default delay before a retry, in milliseconds: long enough for a lease renewal or a burst of writes.
DEFAULT_RETRY_MS = 500

#: Retry delay when a PKCS#11 token is unavailable. A token needs at least a few seconds to recover.
KEY_RETRY_MS = 2000

#: Length limits for the status message and each metadata value, both of which may quote caller input. They are sent in
#: trailers, which gRPC limits to 8 KiB in total and which contain the message twice.
MAX_MESSAGE_CHARACTERS = 1024
MAX_METADATA_CHARACTERS = 256


Code = grpc.StatusCode


_CORE_ERROR_CODES: tuple[tuple[type[core.FederationError], grpc.StatusCode], ...] = (
    (AccessDenied, Code.PERMISSION_DENIED),
    (CertificateRequestRejected, Code.INVALID_ARGUMENT),
    (EnrollmentRejected, Code.PERMISSION_DENIED),
    (core.InvalidWrite, Code.INVALID_ARGUMENT),
    (core.NotFound, Code.NOT_FOUND),
    (core.AlreadyExists, Code.ALREADY_EXISTS),
    (core.EtagMismatch, Code.ABORTED),
    (core.RequestIdReused, Code.INVALID_ARGUMENT),
    (core.WrongState, Code.FAILED_PRECONDITION),
    (core.DomainOutOfScope, Code.PERMISSION_DENIED),
    (core.AuthorityError, Code.FAILED_PRECONDITION),
    (core.PeerError, Code.INVALID_ARGUMENT),
    (core.FederationError, Code.INTERNAL),
)


def error_to_status(error: BaseException) -> status_pb2.Status:
    """Converts an exception to a gRPC status.

    Unexpected exceptions become INTERNAL. Their message is omitted because it may contain secrets.
    """
    if isinstance(error, ForwardedStatus):
        return _decode_forwarded_status(error)
    if isinstance(error, ServiceError):
        return _build_status(error.code, error.reason, str(error), error.metadata, error.retry_after_ms)
    if isinstance(error, core.FederationError):
        code = next(code for kind, code in _CORE_ERROR_CODES if isinstance(error, kind))
        return _build_status(code, error.reason, str(error), error.metadata)
    if isinstance(error, JournalClosed):
        message_with_advice = f"{error}; retry, or connect to another replica of this controller"
        hint = {"leader_address": error.leader_address} if error.leader_address else {}
        return _build_status(Code.UNAVAILABLE, "NOT_LEADER", message_with_advice, hint, DEFAULT_RETRY_MS)
    if isinstance(error, JournalOverloaded):
        return _build_status(Code.RESOURCE_EXHAUSTED, "OVERLOADED", str(error), {}, DEFAULT_RETRY_MS)
    if isinstance(error, WriteOutcomeUnknown):
        return _build_status(Code.UNAVAILABLE, OUTCOME_UNKNOWN, str(error), {}, DEFAULT_RETRY_MS)
    if isinstance(error, InvalidBundle):
        return _build_status(Code.INVALID_ARGUMENT, error.reason.value, f"bundle rejected: {error}", {})
    if isinstance(error, PayloadError):
        retry_ms = DEFAULT_RETRY_MS if error.code is Code.UNAVAILABLE else None
        return _build_status(error.code, error.reason, str(error), {}, retry_ms)
    if isinstance(error, KeyUnavailable):
        message = (
            f"cannot issue a certificate because the CA key is unavailable ({error}); nothing was changed, retry later"
        )
        return _build_status(Code.UNAVAILABLE, "CA_KEY_UNAVAILABLE", message, {}, KEY_RETRY_MS)
    if isinstance(error, SlowWatcher):
        return _build_status(Code.RESOURCE_EXHAUSTED, "SLOW_WATCHER", str(error), {})
    if isinstance(error, CommitTooLarge):
        return _build_status(Code.INVALID_ARGUMENT, "TOO_LARGE", str(error), {})
    if isinstance(error, CheckpointCorrupt):
        return _build_status(Code.INTERNAL, core.CorruptStore.reason, str(error), {})
    if isinstance(error, LogCorrupt):
        return _build_status(Code.INTERNAL, "CORRUPT_LOG", str(error), {})
    if isinstance(error, LogError):
        message = f"the event log is unavailable ({error}); nothing was changed, retry later"
        return _build_status(Code.UNAVAILABLE, "LOG_UNAVAILABLE", message, {}, DEFAULT_RETRY_MS)
    message = f"internal error ({type(error).__name__}); see the controller's logs for details"
    return _build_status(Code.INTERNAL, "INTERNAL", message, {})


async def abort(context: grpc.aio.ServicerContext[Any, Any], error: BaseException) -> None:
    """Aborts an RPC with the status that corresponds to `error`."""
    await context.abort_with_status(rpc_status.to_status(error_to_status(error)))


def _build_status(
    code: grpc.StatusCode, reason: str, message: str, metadata: Mapping[str, str], retry_after_ms: int | None = None
) -> status_pb2.Status:
    message = message[:MAX_MESSAGE_CHARACTERS]
    metadata = {key: value[:MAX_METADATA_CHARACTERS] for key, value in metadata.items()}
    details = [_pack(error_details_pb2.ErrorInfo(reason=reason, domain=ERROR_DOMAIN, metadata=metadata))]
    if code is Code.INVALID_ARGUMENT and "field" in metadata:
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=metadata["field"], description=message[:MAX_METADATA_CHARACTERS]
        )
        details.append(_pack(error_details_pb2.BadRequest(field_violations=[violation])))
    if retry_after_ms is not None:
        delay = timedelta(milliseconds=retry_after_ms)
        details.append(_pack(error_details_pb2.RetryInfo(retry_delay=delay)))
    return status_pb2.Status(code=code.value[0], message=message, details=details)


def _decode_forwarded_status(error: ForwardedStatus) -> status_pb2.Status:
    if error.details:
        return status_pb2.Status.FromString(error.details)
    return status_pb2.Status(code=error.code, message=error.message)


def _pack(message: Message) -> any_pb2.Any:
    packed = any_pb2.Any()
    packed.Pack(message)
    return packed
