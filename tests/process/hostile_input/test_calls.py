"""Invalid requests to any method return a gRPC status that explains the error."""

import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import duration_pb2, message_factory, struct_pb2
from google.protobuf.descriptor import FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message

from controller.rpc.calls import REJECTIONS_BURST, REJECTIONS_PER_S
from souverix.v1 import (
    audit_pb2,
    command_pb2,
    conflict_pb2,
    controller_pb2,
    domain_pb2,
    node_pb2,
    policy_pb2,
    signing_key_pb2,
)
from tests.process.hostile_input.conftest import ROOT, AttackedFederation
from tests.support.builders.components import app
from tools.lab.clients import PRINCIPAL, error_reason
from tools.lab.waiting import DEADLINE_S

METHODS = [
    method
    for module in (
        node_pb2,
        domain_pb2,
        policy_pb2,
        command_pb2,
        controller_pb2,
        conflict_pb2,
        signing_key_pb2,
        audit_pb2,
    )
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]

#: The acceptable status codes. UNKNOWN, INTERNAL, UNAVAILABLE and timeouts are failures.
CLEAN = {
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.OUT_OF_RANGE,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}

#: These watches start with the current state, which may be empty.
WATCHES = ("WatchConflicts", "WatchAuditEntries")

#: A stream counts as accepted if it stays silent for this long without an error.
QUIET_S = 1.0

BAD_TEXTS = (
    "../../etc/passwd",
    "nodes/../nope",
    "domains/nope/policies/nope",
    "nodes/nope",
    "commands/nope",
    "conflicts/nope",
    "a\x00\x1b[31m",
    "x" * 100_000,
)

#: This size exceeds the limit for every event type.
TOO_LARGE = 300 * 1024


def _call(
    attacked: AttackedFederation, method: MethodDescriptor, data: bytes, quiet_s: float = DEADLINE_S
) -> grpc.RpcError | None:
    """Sends raw bytes to a method. Returns the error, or None after a response or `quiet_s` of a silent watch."""
    with grpc.insecure_channel(attacked.address, options=[("grpc.max_send_message_length", -1)]) as channel:
        path = f"/{method.containing_service.full_name}/{method.name}"
        try:
            if method.server_streaming:
                stream = channel.unary_stream(path, _as_it_is, _as_it_is)(data, timeout=quiet_s)
                next(iter(stream), None)
                stream.cancel()
            else:
                channel.unary_unary(path, _as_it_is, _as_it_is)(data, timeout=DEADLINE_S)
        except grpc.RpcError as error:
            is_quiet = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            return None if is_quiet and method.name in WATCHES else error
    return None


def _as_it_is(data: bytes) -> bytes:
    return data


def _requests(method: MethodDescriptor) -> Iterator[Message]:
    """Builds requests that each have one invalid field. Writes are dry runs."""
    kind = message_factory.GetMessageClass(method.input_type)

    def request() -> Any:
        made: Any = kind()
        if "validate_only" in kind.DESCRIPTOR.fields_by_name:
            made.validate_only = True
        return made

    yield request()
    for field in kind.DESCRIPTOR.fields:
        for value in _bad_values(field):
            made = request()
            if isinstance(value, Message):
                getattr(made, field.name).CopyFrom(value)
            elif field.is_repeated:
                getattr(made, field.name).append(value)
            else:
                setattr(made, field.name, value)
            yield made


def _bad_values(field: Any) -> list[Any]:
    if field.type == FieldDescriptor.TYPE_STRING:
        return list(BAD_TEXTS)
    if field.type == FieldDescriptor.TYPE_INT32:
        return [-1, -(2**31)]
    if field.type == FieldDescriptor.TYPE_UINT64:
        return [2**64 - 1]
    if field.type == FieldDescriptor.TYPE_ENUM:
        return [99]
    if field.type == FieldDescriptor.TYPE_MESSAGE and not field.is_repeated:
        kind: Any = message_factory.GetMessageClass(field.message_type)
        name = field.message_type.full_name
        if name in ("google.protobuf.Timestamp", "google.protobuf.Duration"):
            return [kind(seconds=2**62), kind(seconds=-(2**62)), kind(nanos=-5)]
        if name == "google.protobuf.FieldMask":
            return [kind(paths=["no.such.field"]), kind(paths=["../etc"]), kind(paths=[""])]
    return []


@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_every_method_returns_a_clean_status_for_garbage_input(
    attacked: AttackedFederation, method: MethodDescriptor
) -> None:
    rejection = _call(attacked, method, b"\xff\xff\xff")
    assert rejection is not None
    assert rejection.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert error_reason(rejection) == "MALFORMED"
    rejection = _call(attacked, method, bytes(4 * 1024 * 1024 + 1))
    assert rejection is not None
    assert rejection.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    for request in _requests(method):
        rejection = _call(attacked, method, request.SerializeToString(), QUIET_S)
        if rejection is not None:
            assert rejection.code() in CLEAN, (str(request)[:200], rejection)
            assert error_reason(rejection), (str(request)[:200], rejection)
            assert len(rejection.details() or "") > 10


def test_undecodable_frame_terminates_the_rpc(attacked: AttackedFederation) -> None:
    with grpc.insecure_channel(attacked.address) as channel:
        for service in ("souverix.internal.v1.SyncService", "souverix.agent.v1.NodeLinkService"):
            call = channel.stream_stream(f"/{service}/Connect", _as_it_is, _as_it_is)
            answers = call(iter([b"\xff\xff\xff"]), timeout=DEADLINE_S)
            try:
                assert len(list(answers)) <= 1
            except grpc.RpcError as error:
                assert error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED  # noqa: PT017 either end will do


def _issue(**fields: Any) -> command_pb2.IssueCommandRequest:
    right: dict[str, Any] = {
        "targets": command_pb2.Targets(domain=ROOT),
        "action": command_pb2.Action(ping=command_pb2.Ping()),
    }
    return command_pb2.IssueCommandRequest(**{**right, **fields})


def _document(size: int) -> struct_pb2.Struct:
    document = struct_pb2.Struct()
    document.update({"text": "x" * size})
    return document


def _nested(levels: int) -> struct_pb2.Struct:
    document = struct_pb2.Struct()
    inner = document
    for _ in range(levels):
        inner = inner.fields["n"].struct_value
    inner.fields["end"].bool_value = True
    return document


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("IssueCommand", _issue(ttl=duration_pb2.Duration(seconds=-1))),
        ("IssueCommand", _issue(ttl=duration_pb2.Duration(seconds=0))),
        ("IssueCommand", _issue(ttl=duration_pb2.Duration(seconds=365 * 24 * 3600))),
        ("IssueCommand", _issue(ttl=duration_pb2.Duration(seconds=2**62))),
        ("IssueCommand", _issue(action=command_pb2.Action())),
        ("IssueCommand", _issue(targets=command_pb2.Targets())),
        ("IssueCommand", _issue(targets=command_pb2.Targets(domain="no-such-domain"))),
        ("IssueCommand", _issue(targets=command_pb2.Targets(nodes=["../x"]))),
        ("IssueCommand", _issue(targets=command_pb2.Targets(nodes=["no-such-node"]))),
        ("IssueCommand", _issue(action=command_pb2.Action(ping=command_pb2.Ping(payload="x" * 70_000)))),
        ("IssueCommand", _issue(action=command_pb2.Action(restart={"component": "x" * 70_000}))),
        (
            "CreatePolicy",
            policy_pb2.CreatePolicyRequest(
                domain=ROOT,
                policy_id="large",
                spec=policy_pb2.PolicySpec(components=app(configuration=_document(TOO_LARGE))),
            ),
        ),
        (
            "CreatePolicy",
            policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="../large", spec=policy_pb2.PolicySpec(version="v1")),
        ),
        (
            "CreatePolicy",
            policy_pb2.CreatePolicyRequest(
                domain=ROOT, policy_id="deep", spec=policy_pb2.PolicySpec(components=app(configuration=_nested(28)))
            ),
        ),
        ("CreateNode", node_pb2.CreateNodeRequest(domain=ROOT, spec=node_pb2.NodeSpec(display_name="x" * TOO_LARGE))),
        ("BatchCreateNodes", node_pb2.BatchCreateNodesRequest(items=[node_pb2.CreateNodeRequest(domain=ROOT)] * 501)),
    ],
)
def test_input_over_the_limits_is_rejected_with_a_reason(
    attacked: AttackedFederation, method: str, request_: Message
) -> None:
    stub = getattr(attacked.root.stub, method)
    with pytest.raises(grpc.RpcError) as exc_info:
        stub(request_, timeout=DEADLINE_S, metadata=PRINCIPAL)
    assert exc_info.value.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND)
    assert error_reason(exc_info.value)


@pytest.mark.parametrize("principal", ["nobody", "user:", "user:a b", "USER:a", "user:" + "x" * 200])
def test_malformed_principal_is_rejected(attacked: AttackedFederation, principal: str) -> None:
    for policy in ("p1", "../p1"):
        request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=policy)
        with pytest.raises(grpc.RpcError) as exc_info:
            attacked.root.stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=(("souverix-principal", principal),))
        assert exc_info.value.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT)


def test_audit_entries_for_a_flood_of_rejections_are_limited(attacked: AttackedFederation) -> None:
    began_s, before = time.monotonic(), attacked.audit_entries()
    for number in range(300):
        with pytest.raises(grpc.RpcError):
            attacked.root.update_policy(ROOT, f"no-such-policy-{number}", "v1")
    written = attacked.audit_entries() - before
    # The previous test's rejections may be written only now, so two bursts can overlap.
    assert written <= 2 * REJECTIONS_BURST + REJECTIONS_PER_S * (time.monotonic() - began_s)
