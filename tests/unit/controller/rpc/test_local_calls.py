from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import grpc
import pytest

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.policies.api import PolicyMethods
from controller.rpc.calls import RejectionAudit
from controller.rpc.services import LocalCalls, Services
from federation.errors import EtagMismatch
from souverix.v1 import policy_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root

METHOD = "/souverix.v1.PolicyService"
CALLER = Caller("user:alice", "controller:region-control", 5.0, ())


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path / "root") as controller:
        yield controller


@pytest.fixture
def calls(root: Controller) -> LocalCalls:
    services = Services(root.replica)
    services.add(policy_pb2.DESCRIPTOR, PolicyMethods(root.replica, AsyncMock(return_value=None), AsyncMock()), to=[])
    return LocalCalls(RejectionAudit(root.replica), root.replica.authorizer, services)


def creation(policy: str) -> bytes:
    return policy_pb2.CreatePolicyRequest(
        domain="global", policy_id=policy, spec=policy_pb2.PolicySpec(version="v1")
    ).SerializeToString()


async def test_forwarded_write_runs_the_same_handler_as_the_original_user(root: Controller, calls: LocalCalls) -> None:
    data = await calls.execute(f"{METHOD}/CreatePolicy", creation("p"), CALLER)
    response = policy_pb2.CreatePolicyResponse.FromString(data)
    assert response.policy.id == "p"
    [record] = [r for item in root.replica.state.audits if (r := item.write.body()).resource.endswith("/p")]
    assert (record.principal, record.source) == ("user:alice", "controller:region-control")


@pytest.mark.parametrize(
    ("method", "request_bytes", "code"),
    [
        ("/souverix.v1.PolicyService/NoSuch", b"", grpc.StatusCode.UNIMPLEMENTED),
        ("CreatePolicy", b"", grpc.StatusCode.UNIMPLEMENTED),
        (f"{METHOD}/WatchPolicies", b"", grpc.StatusCode.UNIMPLEMENTED),
        # Reads are not forwarded.
        (f"{METHOD}/ListPolicies", b"", grpc.StatusCode.UNIMPLEMENTED),
        (f"{METHOD}/CreatePolicy", b"\xff\xff", grpc.StatusCode.INVALID_ARGUMENT),
    ],
)
async def test_unsupported_call_is_reported(
    calls: LocalCalls, method: str, request_bytes: bytes, code: grpc.StatusCode
) -> None:
    with pytest.raises(ServiceError) as exc_info:
        await calls.execute(method, request_bytes, CALLER)
    assert exc_info.value.code is code


async def test_rejection_propagates_unchanged_and_is_audited_where_it_was_decided(
    root: Controller, calls: LocalCalls
) -> None:
    await calls.execute(f"{METHOD}/CreatePolicy", creation("p"), CALLER)
    request = policy_pb2.UpdatePolicyRequest(
        policy=policy_pb2.Policy(name="domains/global/policies/p", etag="old", spec=policy_pb2.PolicySpec(version="v2"))
    )
    with pytest.raises(EtagMismatch):
        await calls.execute(f"{METHOD}/UpdatePolicy", request.SerializeToString(), CALLER)
    records = [item.write.body() for item in root.replica.state.audits]
    [rejection] = [r for r in records if r.reason == "ETAG_MISMATCH"]
    assert rejection.principal == "user:alice"
