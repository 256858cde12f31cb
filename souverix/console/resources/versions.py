"""The component versions that the policy editor suggests."""

import asyncio

from souverix.client import AsyncClient
from souverix.client.software import declared_versions
from souverix.v1 import artifact_pb2, controller_pb2, policy_pb2
from souverix.version_order import version_sort_key

#: Maximum number of artifacts, and of policies, that are read from each visible subtree.
MAX_RESOURCES = 500


async def list_known_versions(client: AsyncClient) -> dict[str, list[str]]:
    """Returns the versions in the artifacts and policies that the user may see, by component."""
    site = await client.call(controller_pb2.GetSiteRequest())
    versions: set[tuple[str, str]] = set()
    # Release 0.1.0 denies a list request without a domain if the user has access to several separate subtrees.
    for root in site.visible_domains:
        artifacts, policies = await asyncio.gather(
            client.fetch_all(artifact_pb2.ListArtifactsRequest(domain=root, include_subtree=True), MAX_RESOURCES),
            client.fetch_all(policy_pb2.ListPoliciesRequest(domain=root, include_subtree=True), MAX_RESOURCES),
        )
        versions.update((artifact.spec.component, artifact.spec.version) for artifact in artifacts.artifacts)
        for policy in policies.policies:
            versions.update(declared_versions(policy.spec).items())
    by_component: dict[str, list[str]] = {}
    for component, version in sorted(versions, key=lambda pair: (pair[0], version_sort_key(pair[1]))):
        if version:
            by_component.setdefault(component, []).append(version)
    return by_component
