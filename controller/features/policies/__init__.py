"""Policies, which declare the desired state of groups of nodes."""

from __future__ import annotations

from controller.features.policies.api import PolicyMethods
from controller.rpc.host import Host
from souverix.v1 import policy_pb2


def install(host: Host) -> None:
    """Registers PolicyService."""
    host.serve(policy_pb2, PolicyMethods(host.replica))
