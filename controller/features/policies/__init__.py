"""Policies, which declare the desired state of groups of nodes."""

from __future__ import annotations

from pathlib import Path

from controller.features.policies.api import PolicyMethods
from controller.rpc.host import Host
from souverix.payloads.files import run_disk_io
from souverix.v1 import policy_pb2


def install(host: Host) -> None:
    """Registers PolicyService."""

    async def find_payload(domain: str, digest: str) -> Path | None:
        if not await host.payload_rights.is_allowed([domain], digest):
            return None
        return await run_disk_io(host.payloads.store.file, digest)

    host.serve(policy_pb2, PolicyMethods(host.replica, find_payload))
