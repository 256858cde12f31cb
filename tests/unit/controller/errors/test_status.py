import inspect

import grpc
import pytest
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2

from controller.errors.exceptions import (
    ForwardedStatus,
    JournalClosed,
    JournalOverloaded,
    ServiceError,
    SlowWatcher,
    WriteOutcomeUnknown,
)
from controller.errors.status import DEFAULT_RETRY_MS, ERROR_DOMAIN, error_to_status
from controller.eventlog import errors as log_errors
from federation import errors as core

Code = grpc.StatusCode


def code_of(status: status_pb2.Status) -> grpc.StatusCode:
    return next(code for code in Code if code.value[0] == status.code)


def detail(status: status_pb2.Status, kind: type[Message]) -> Message | None:
    for packed in status.details:
        found = kind()
        if packed.Unpack(found):
            return found
    return None


def info_of(status: status_pb2.Status) -> error_details_pb2.ErrorInfo:
    info = detail(status, error_details_pb2.ErrorInfo)
    assert isinstance(info, error_details_pb2.ErrorInfo)
    return info


def retry_ms_of(status: status_pb2.Status) -> int | None:
    retry = detail(status, error_details_pb2.RetryInfo)
    if retry is None:
        return None
    assert isinstance(retry, error_details_pb2.RetryInfo)
    return int(retry.retry_delay.ToMilliseconds())


@pytest.mark.parametrize(
    ("error", "code", "reason"),
    [
        (core.InvalidWrite("x"), Code.INVALID_ARGUMENT, "INVALID_ARGUMENT"),
        (core.NotFound("x"), Code.NOT_FOUND, "NOT_FOUND"),
        (core.AlreadyExists("x"), Code.ALREADY_EXISTS, "ALREADY_EXISTS"),
        (core.EtagMismatch("x"), Code.ABORTED, "ETAG_MISMATCH"),
        (core.RequestIdReused("x"), Code.INVALID_ARGUMENT, "REQUEST_ID_REUSED"),
        (core.WrongState("x"), Code.FAILED_PRECONDITION, "FAILED_PRECONDITION"),
        (core.AuthorityError("x"), Code.FAILED_PRECONDITION, "NOT_MASTER_OF_RECORD"),
        (core.DomainOutOfScope("x"), Code.PERMISSION_DENIED, "DOMAIN_OUT_OF_SCOPE"),
        (core.PeerError("x"), Code.INVALID_ARGUMENT, "PEER_PROTOCOL_ERROR"),
        (core.CorruptLog("x"), Code.INTERNAL, "CORRUPT_LOG"),
        (log_errors.LogCorrupt("x"), Code.INTERNAL, "CORRUPT_LOG"),
        (SlowWatcher("x"), Code.RESOURCE_EXHAUSTED, "SLOW_WATCHER"),
        (log_errors.CommitTooLarge("x"), Code.INVALID_ARGUMENT, "TOO_LARGE"),
    ],
)
def test_permanent_error_has_a_status_code_and_no_retry_delay(
    error: Exception, code: grpc.StatusCode, reason: str
) -> None:
    status = error_to_status(error)
    assert (code_of(status), info_of(status).reason) == (code, reason)
    assert retry_ms_of(status) is None


@pytest.mark.parametrize(
    ("error", "code", "reason"),
    [
        (JournalClosed("x"), Code.UNAVAILABLE, "NOT_LEADER"),
        (JournalOverloaded("x"), Code.RESOURCE_EXHAUSTED, "OVERLOADED"),
        (WriteOutcomeUnknown("x"), Code.UNAVAILABLE, "OUTCOME_UNKNOWN"),
        (log_errors.LogUnavailable("x"), Code.UNAVAILABLE, "LOG_UNAVAILABLE"),
    ],
)
def test_transient_error_includes_a_retry_delay(error: Exception, code: grpc.StatusCode, reason: str) -> None:
    status = error_to_status(error)
    assert (code_of(status), info_of(status).reason) == (code, reason)
    assert retry_ms_of(status) == DEFAULT_RETRY_MS


def test_not_leader_error_always_includes_a_remedy() -> None:
    status = error_to_status(JournalClosed("the leadership is lost"))
    assert status.message.startswith("the leadership is lost; retry, or connect to another replica")


def test_malformed_request_error_identifies_the_field() -> None:
    status = error_to_status(core.InvalidField("name", "is required"))
    bad = detail(status, error_details_pb2.BadRequest)
    assert isinstance(bad, error_details_pb2.BadRequest)
    [violation] = bad.field_violations
    assert (violation.field, violation.description) == ("name", "name is required")


def test_every_federation_error_has_a_code_and_a_stable_reason() -> None:
    kinds = [
        kind
        for _, kind in inspect.getmembers(core, inspect.isclass)
        if issubclass(kind, core.FederationError) and kind is not core.InvalidField
    ]
    assert len(kinds) > 10
    for kind in kinds:
        info = info_of(error_to_status(kind("text", domain="d")))
        assert info.reason == kind.reason
        assert info.reason.isupper()
        assert (info.domain, dict(info.metadata)) == (ERROR_DOMAIN, {"domain": "d"})


def test_service_error_carries_its_own_status() -> None:
    error = ServiceError(Code.OUT_OF_RANGE, "EXPIRED", "list anew", {"token": "t"}, 250)
    status = error_to_status(error)
    assert (code_of(status), status.message) == (Code.OUT_OF_RANGE, "list anew")
    assert (info_of(status).reason, info_of(status).metadata["token"]) == ("EXPIRED", "t")
    assert retry_ms_of(status) == 250


def test_status_from_another_controller_is_forwarded_unchanged() -> None:
    made = error_to_status(core.EtagMismatch("read again", subject="policies/p1"))
    error = ForwardedStatus(made.code, made.message, made.SerializeToString())
    assert error_to_status(error) == made


def test_status_without_details_is_forwarded() -> None:
    status = error_to_status(ForwardedStatus(Code.UNAVAILABLE.value[0], "gone", b""))
    assert (code_of(status), status.message) == (Code.UNAVAILABLE, "gone")


def test_message_of_an_unexpected_error_is_not_exposed() -> None:
    status = error_to_status(RuntimeError("password=hunter2"))
    assert code_of(status) is Code.INTERNAL
    assert "hunter2" not in status.message
    assert "RuntimeError" in status.message
