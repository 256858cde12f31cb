"""Policies, which declare the desired state of groups of nodes."""

from functools import partial

from controller.features.policies.api import PolicyMethods
from controller.features.supply.verifier import ArtifactVerifier
from controller.rpc.host import Host
from souverix.v1 import policy_pb2


def install(host: Host) -> None:
    """Registers PolicyService."""
    # The supply feature is installed later.
    get_verifier = partial(host.get, ArtifactVerifier)
    host.serve(policy_pb2, PolicyMethods(host.replica, host.find_payload, get_verifier))
