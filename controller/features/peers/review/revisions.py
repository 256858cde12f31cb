"""Describes which revision of a policy a domain gets from a bundle."""

from collections.abc import Iterable
from typing import Final

from controller.fleet.audit.changes import truncate_value
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.rollouts.preconditions import find_site_revision
from souverix.v1 import controller_pb2

#: Maximum number of policies in the result, and of versions per policy.
MAX_POLICIES: Final = 100
MAX_VERSIONS: Final = 10


def list_delivered_revisions(histories: Iterable[PolicyHistory]) -> list[controller_pb2.DeliveredRevision]:
    """Returns the revision that a domain gets of each policy. Policies with a withheld revision come first.

    Read `histories` for the receiving domain. Policies whose deletion has finished are skipped.
    """
    delivered = [_describe(history) for history in histories if history.revisions_with_releases]
    delivered.sort(key=lambda each: (not each.withheld_revision, each.policy))
    return delivered[:MAX_POLICIES]


def _describe(history: PolicyHistory) -> controller_pb2.DeliveredRevision:
    revision, withheld, reason = find_site_revision(history)
    delivered = controller_pb2.DeliveredRevision(
        policy=history.name, withheld_revision=withheld.id if withheld else "", withheld_reason=reason
    )
    if revision is not None:
        delivered.revision = revision.id
        versions = [
            truncate_value(f"{name} {component.target_version}")
            for name, component in sorted(revision.spec.components.items())
            if component.target_version and not revision.is_deletion
        ]
        delivered.versions.extend(versions[:MAX_VERSIONS])
    return delivered
