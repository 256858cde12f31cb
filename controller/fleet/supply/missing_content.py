"""Detects uploaded artifact content that has been lost.

The log replicates an artifact's declaration but not its files, and the declaration does not show whether the files were
ever uploaded. Each controller therefore lists the uploads that it stores in an `ArtifactContent` record. A controller
replaces only its own value, so values from different controllers remain concurrent.
"""

from __future__ import annotations

from collections.abc import Sequence

from controller.fleet.state_view import StateView, exists
from controller.fleet.supply.content_access import get_referenced_blobs, get_referenced_digests
from federation.events.aspects import ARTIFACT, ARTIFACT_CONTENT
from federation.events.identifiers import Key
from souverix.v1.artifact_pb2 import MissingContent


def missing_content(state_view: StateView, domain: str, subject: str) -> list[MissingContent]:
    """Returns the content of an artifact that was uploaded but is no longer stored by any controller."""
    lost_by: dict[str, str] = {}
    stored_digests: set[str] = set()
    for write in state_view.siblings(Key(domain, subject, ARTIFACT_CONTENT)):
        record = write.body()
        lost_by.update(dict.fromkeys(record.missing_digests, write.origin.controller))
        stored_digests.update(record.stored_digests)
    spec = ARTIFACT.read(state_view, domain, subject) if lost_by else None
    if spec is None or not exists(state_view, domain, subject):
        return []
    blobs = {blob.digest for blob in get_referenced_blobs(spec)}
    return [
        MissingContent(digest=digest, controller=lost_by[digest], payload=digest not in blobs)
        for digest in sorted(get_referenced_digests(spec).intersection(lost_by) - stored_digests)
    ]


def describe_missing(domain: str, subject: str, missing: Sequence[MissingContent]) -> str:
    """Describes a non-empty result of `missing_content`."""
    first, *others = missing
    more = f" and {len(others)} more" if others else ""
    return (
        f"{first.controller} has lost content of artifact {_scoped_id(domain, subject)} "
        f"({first.digest}{more}); upload it to that controller again"
    )


def upload_command(domain: str, subject: str) -> str:
    """Returns the command that uploads an artifact's missing content."""
    return f"souverixctl create content {_scoped_id(domain, subject)} FILE"


def _scoped_id(domain: str, subject: str) -> str:
    return f"{domain}/{subject.partition('/')[2]}"
