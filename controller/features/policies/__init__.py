"""Policies: the desired state of many nodes."""

from __future__ import annotations

from controller.features.policies.api import PolicyMethods
from controller.rpc.host import Host
from souverix.v1 import policy_pb2


def install(host: Host) -> None:
    """Serves policies."""
    host.serve(policy_pb2, PolicyMethods(host.replica))
