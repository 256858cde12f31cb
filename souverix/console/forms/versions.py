"""Suggestions for the form fields that set component versions."""

from __future__ import annotations

import asyncio

from souverix.client import AsyncClient
from souverix.client.software import declared_versions
from souverix.v1 import artifact_pb2, policy_pb2

#: Maximum number of artifacts, and of policies, that are read for suggestions.
MAX_RESOURCES = 500


async def list_known_versions(client: AsyncClient) -> list[str]:
    """Returns the versions in the artifacts and policies that the user may see, as COMPONENT=VERSION."""
    artifacts, policies = await asyncio.gather(
        client.fetch_all(artifact_pb2.ListArtifactsRequest(), MAX_RESOURCES),
        client.fetch_all(policy_pb2.ListPoliciesRequest(), MAX_RESOURCES),
    )
    versions = {
        (artifact.spec.component, artifact.spec.version) for artifact in artifacts.artifacts
    }
    for policy in policies.policies:
        versions.update(declared_versions(policy.spec).items())
    return sorted(f"{component}={version}" for component, version in versions if version)
