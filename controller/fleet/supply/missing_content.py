"""Detects uploaded artifact content that has been lost.

The log replicates an artifact's declaration but not its files, and the declaration does not show whether the files were
ever uploaded. Each controller therefore lists the uploads that it stores in an `ArtifactContent` record. A controller
replaces only its own value, so values from different controllers remain concurrent.

A controller cannot write in an ancestor's domain, so it keeps the records of inherited artifacts in its own domain.
Such a loss concerns only that controller's subtree.

An air-gapped site stores the payloads of its bundles like uploads. If it loses one that an ancestor still stores, the
payload is missing only while the site needs it, because bundles carry no other payloads.
"""

from collections.abc import Sequence

from controller.fleet.state_view import StateView, exists, get_authority_table
from controller.fleet.supply.content_access import get_referenced_blobs, get_referenced_digests
from federation.events.aspects import ARTIFACT, ARTIFACT_CONTENT
from federation.events.identifiers import Key
from souverix.internal.v1.records_pb2 import ArtifactContent
from souverix.v1.artifact_pb2 import MissingContent

#: The collection of the records about inherited artifacts, whose subjects are "uploads/{domain}/artifacts/{id}".
UPLOADS = "uploads"


def content_key(domain: str, subject: str, record_domain: str) -> Key[ArtifactContent]:
    """Returns the key of an artifact's record in `record_domain`, which is `domain` or one of its descendants."""
    return Key(record_domain, subject if record_domain == domain else f"{UPLOADS}/{domain}/{subject}", ARTIFACT_CONTENT)


def parse_upload_subject(subject: str) -> tuple[str, str]:
    """Returns the domain and subject of the artifact that a subject in `UPLOADS` refers to."""
    domain, _, artifact_subject = subject.removeprefix(f"{UPLOADS}/").partition("/")
    return domain, artifact_subject


def list_record_domains(state_view: StateView, domain: str, reader: str) -> Sequence[str]:
    """Returns the path from an artifact's `domain` down to `reader`, or only `domain` if it is no ancestor."""
    path = get_authority_table(state_view).get_path(reader) or ()
    return path[path.index(domain) :] if domain in path else (domain,)


def missing_content(state_view: StateView, domain: str, subject: str, reader: str = "") -> list[MissingContent]:
    """Returns the content of an artifact that was uploaded, but is no longer available in the domain `reader`.

    `reader` defaults to the artifact's domain.
    """
    lost_by: dict[str, str] = {}
    for record_domain in list_record_domains(state_view, domain, reader):
        writes = state_view.siblings(content_key(domain, subject, record_domain))
        lost_by |= {digest: write.origin.controller for write in writes for digest in write.body().missing_digests}
        for digest in (digest for write in writes for digest in write.body().stored_digests):
            lost_by.pop(digest, None)
    spec = ARTIFACT.read(state_view, domain, subject) if lost_by else None
    if spec is None or not exists(state_view, domain, subject):
        return []
    blobs = {blob.digest for blob in get_referenced_blobs(spec)}
    return [
        MissingContent(digest=digest, controller=lost_by[digest], payload=digest not in blobs)
        for digest in sorted(get_referenced_digests(spec).intersection(lost_by))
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
