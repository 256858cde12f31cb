"""Policies, which declare the desired state of groups of nodes."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from controller.features.policies.api import PolicyMethods
from controller.features.supply.verifier import ArtifactVerifier
from controller.rpc.host import Host
from souverix.payloads.files import run_disk_io
from souverix.v1 import policy_pb2


def install(host: Host) -> None:
    """Registers PolicyService."""

    async def find_payload(domain: str, digest: str) -> Path | None:
        if not await host.payload_rights.is_allowed([domain], digest):
            return None
        return await run_disk_io(host.payloads.store.file, digest)

    # The supply feature is installed later.
    get_verifier = partial(host.get, ArtifactVerifier)
    host.serve(policy_pb2, PolicyMethods(host.replica, find_payload, get_verifier))
