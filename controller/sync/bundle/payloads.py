"""Selects the payloads for an export: those that the recipient's nodes need, plus any that the user requests."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from controller.content.owners import ContentClaim
from controller.fleet.supply.platforms import get_required_payloads
from controller.sync.bundle.required_content import ReleaseContent
from federation.errors import NotFound
from souverix.payloads.errors import PayloadError, PayloadNotFound
from souverix.payloads.transfers import Payloads
from souverix.v1 import payload_pb2, release_pb2

#: As an exclusion, omits all payloads except the explicitly requested ones.
ALL = "all"


@dataclass(slots=True)
class PayloadSelection:
    """The payloads included in an export, and the required payloads that are unavailable."""

    included: list[payload_pb2.Payload] = field(default_factory=list)
    missing: list[payload_pb2.Payload] = field(default_factory=list)
    #: Ownership records for the recipient's subtree, including those for payloads that the recipient already has.
    owners: list[ContentClaim] = field(default_factory=list)
    #: The images to which the payloads belong.
    images: list[release_pb2.ImagePayloads] = field(default_factory=list)
    #: Digests of the included payloads that are advisory packs.
    feed_packs: list[str] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        """Size of all included payloads."""
        return sum(payload.size_bytes for payload in self.included)


def collect_payload_digests(contents: Iterable[ReleaseContent]) -> set[str]:
    """Returns the digests of all payloads in `contents`."""
    return {digest for content in contents for digest in get_required_payloads(content.platform_content)}


def select_images(contents: Iterable[ReleaseContent], selection: PayloadSelection) -> list[release_pb2.ImagePayloads]:
    """Returns the container images in `contents` that have at least one payload listed in `selection`."""
    selected_digests = {payload.digest for payload in (*selection.included, *selection.missing)}
    images = {
        (release.digest, content.digest): release_pb2.ImagePayloads(
            digest=release.digest,
            architecture=content.platform.architecture,
            payloads=get_required_payloads(content),
            release=f"{release.component} {release.version}",
        )
        for release, content in contents
        if content.image_id and not selected_digests.isdisjoint(get_required_payloads(content))
    }
    return list(images.values())


async def select_payloads(
    payloads: Payloads, needed_digests: Collection[str], requested: Collection[str], excluded: Collection[str]
) -> PayloadSelection:
    """Selects the payloads to export.

    Args:
        payloads: The local payload store.
        needed_digests: Digests that the recipient needs. Missing payloads are fetched from the parent if possible.
        requested: Digests that the user explicitly asked to include.
        excluded: Digests to omit, even if they are needed or requested.

    Raises:
        NotFound: If a requested payload is unavailable.
        OSError: If the store cannot be read.
    """
    selection, may_fetch = PayloadSelection(), True
    for digest in sorted({*requested, *needed_digests} - set(excluded)):
        payload = await payloads.stat(digest)
        if may_fetch and digest in needed_digests and payload.state != payload_pb2.PAYLOAD_STATE_PRESENT:
            may_fetch = await _try_fetch(payloads, digest)
            payload = await payloads.stat(digest)
        if payload.state == payload_pb2.PAYLOAD_STATE_PRESENT and payload.size_bytes:
            selection.included.append(payload)
        elif digest in requested:
            raise NotFound(f"payload {digest} is not stored at this controller; upload it first", digest=digest)
        else:
            selection.missing.append(payload)
    return selection


async def _try_fetch(payloads: Payloads, digest: str) -> bool:
    """Tries to fetch a payload. Returns False if the source is unavailable and further fetches should be skipped."""
    try:
        await payloads.fetch(digest)
    except PayloadError as error:
        return isinstance(error, PayloadNotFound)
    return True
