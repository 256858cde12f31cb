"""Decides which payloads an export contains: those that the recipient's nodes need, and those that somebody names."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from controller.fleet.supply.platforms import required_payloads
from controller.replica.owners import ContentClaim
from controller.sync.bundle.needed import Content
from federation.errors import NotFound
from souverix.payloads.errors import PayloadAbsent, PayloadError
from souverix.payloads.transfers import Payloads
from souverix.v1 import payload_pb2, release_pb2

#: Leaves out all payloads that are not named.
ALL = "all"


@dataclass(slots=True)
class PayloadChoice:
    """The payloads of an export, and those that its recipient needs but this controller lacks."""

    included: list[payload_pb2.Payload] = field(default_factory=list)
    lacking: list[payload_pb2.Payload] = field(default_factory=list)
    #: The owners in the recipient's subtree, also of payloads that it has already.
    owners: list[ContentClaim] = field(default_factory=list)
    #: The images to which the payloads belong.
    images: list[release_pb2.ImagePayloads] = field(default_factory=list)
    #: Digests of the included payloads that are packs of advisories.
    feed_packs: list[str] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        """Size of all included payloads."""
        return sum(payload.size_bytes for payload in self.included)


def payloads_in(contents: Iterable[Content]) -> set[str]:
    """Returns the digests of all payloads that some contents consist of."""
    return {digest for content in contents for digest in required_payloads(content.of_platform)}


def images_of(
    contents: Iterable[Content], choice: PayloadChoice
) -> list[release_pb2.ImagePayloads]:
    """Returns the images among some contents of which an export has a payload, or lacks one."""
    chosen = {payload.digest for payload in (*choice.included, *choice.lacking)}
    images = {
        (release.digest, content.digest): release_pb2.ImagePayloads(
            digest=release.digest,
            architecture=content.platform.architecture,
            payloads=required_payloads(content),
            release=f"{release.component} {release.version}",
        )
        for release, content in contents
        if content.image_id and not chosen.isdisjoint(required_payloads(content))
    }
    return list(images.values())


async def choose(
    payloads: Payloads, needed: Collection[str], named: Collection[str], left_out: Collection[str]
) -> PayloadChoice:
    """Returns what to export, by digests. Needed payloads that are not here are fetched from the parent.

    Raises `NotFound` if a named payload is not here, and `OSError`.
    """
    choice, may_fetch = PayloadChoice(), True
    for digest in sorted({*named, *needed} - set(left_out)):
        payload = await payloads.stat(digest)
        if may_fetch and digest in needed and payload.state != payload_pb2.PAYLOAD_STATE_PRESENT:
            may_fetch = await _fetch(payloads, digest)
            payload = await payloads.stat(digest)
        if payload.state == payload_pb2.PAYLOAD_STATE_PRESENT and payload.size_bytes:
            choice.included.append(payload)
        elif digest in named:
            raise NotFound(f"payload {digest} is not at this controller: upload it", digest=digest)
        else:
            choice.lacking.append(payload)
    return choice


async def _fetch(payloads: Payloads, digest: str) -> bool:
    """Tries to fetch a payload. Returns whether the next one is worth a try: each failure can take a timeout."""
    try:
        await payloads.fetch(digest)
    except PayloadError as error:
        return isinstance(error, PayloadAbsent)
    return True
