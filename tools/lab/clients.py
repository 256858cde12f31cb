"""Stubs of one controller's services for end-to-end tests."""

from typing import Any, Self

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from souverix.trust.channels import ClientTls
from souverix.v1 import command_pb2, controller_pb2, policy_pb2, stream_pb2
from tools.lab.channels import open_blocking_channel
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S, wait_until

#: For tests that wait for a lease to expire. A leader that stalls for 3 s still keeps this one.
STEADY_LEASE_TTL_S = 6.0

PRINCIPAL = (("souverix-principal", "user:tester"),)


class Clients:
    """All services at one address."""

    def __init__(self, address: str, tls: ClientTls | None = None) -> None:
        self.address = address
        self._channel = open_blocking_channel(address, [("grpc.use_local_subchannel_pool", 1)], tls)
        self.stub = Stub(self._channel)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def wait_until_connected(self) -> None:
        """Waits until the address accepts connections. A standby may start later than its leader."""
        grpc.channel_ready_future(self._channel).result(DEADLINE_S)

    def create_policy(self, domain: str, policy: str, version: str, **fields: Any) -> Any:
        """Creates a policy. Its version label distinguishes its values."""
        request = policy_pb2.CreatePolicyRequest(
            domain=domain, policy_id=policy, spec=policy_pb2.PolicySpec(version=version), **fields
        )
        return self.stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=PRINCIPAL)

    def update_policy(self, domain: str, policy: str, version: str, etag: str = "", **fields: Any) -> Any:
        """Changes a policy's version."""
        request = policy_pb2.UpdatePolicyRequest(
            policy=policy_pb2.Policy(
                name=f"domains/{domain}/policies/{policy}", spec=policy_pb2.PolicySpec(version=version), etag=etag
            ),
            **fields,
        )
        return self.stub.UpdatePolicy(request, timeout=DEADLINE_S, metadata=PRINCIPAL)

    def list_policies(self, domain: str, page_token: str = "") -> policy_pb2.ListPoliciesResponse:
        """Returns a page of a domain's policies."""
        request = policy_pb2.ListPoliciesRequest(domain=domain, page_size=1000, page_token=page_token)
        page: policy_pb2.ListPoliciesResponse = self.stub.ListPolicies(request, timeout=DEADLINE_S)
        return page

    def policy(self, domain: str, policy: str) -> policy_pb2.Policy | None:
        """Returns a policy as this controller knows it, or None."""
        request = policy_pb2.GetPolicyRequest(name=f"domains/{domain}/policies/{policy}")
        try:
            resource: policy_pb2.Policy = self.stub.GetPolicy(request, timeout=DEADLINE_S).policy
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return None
            raise
        return resource

    def policy_version(self, domain: str, policy: str) -> str:
        """Returns the version label of the winning value, or an empty string if the policy is not known."""
        resource = self.policy(domain, policy)
        return resource.spec.version if resource is not None else ""

    def wait_for_policy(self, domain: str, policy: str, version: str) -> None:
        """Waits until the winning value of a policy has this version label here."""
        wait_until(
            lambda: self.policy_version(domain, policy) == version,
            f"version {version} of policy {policy} of {domain} at {self.address}",
        )

    def streams(self, domain: str) -> dict[tuple[str, str], tuple[int, str]]:
        """Returns how much of a domain's streams this controller has: (controller, lane) -> (number, chain hash)."""
        request = controller_pb2.ListStreamsRequest(domain=domain)
        response = self.stub.ListStreams(request, timeout=DEADLINE_S)
        return {(s.stream.controller, lane_of(s)): (s.received, s.chain_hash) for s in response.streams}

    def deliveries(self, command: str) -> list[command_pb2.Delivery]:
        """Returns the deliveries of a command that are known here."""
        request = command_pb2.ListDeliveriesRequest(name=command)
        return list(self.stub.ListDeliveries(request, timeout=DEADLINE_S).deliveries)


def lane_of(status: controller_pb2.StreamStatus) -> str:
    """Returns the lane of a stream, such as "audit"."""
    return stream_pb2.Lane.Name(status.stream.lane).removeprefix("LANE_").lower()


def error_reason(error: grpc.RpcError) -> str:
    """Returns `ErrorInfo.reason` of a failed call."""
    status = rpc_status.from_call(error)  # type: ignore[arg-type]
    assert status is not None, error
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            return str(info.reason)
    raise AssertionError(f"no ErrorInfo in {error}")
