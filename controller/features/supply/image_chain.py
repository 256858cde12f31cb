"""Checks that the platforms of an artifact are those that its image's digest leads to.

A signature names only that digest. The manifests, image ids and layers in an artifact are claims of its author.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Final

from controller.fleet.supply.platforms import format_platform, required_payloads
from controller.replica.replica import Replica
from controller.sync.content.kept_payloads import ReplicatedPayloads
from controller.sync.content.payload_rights import PayloadAuthorizer
from souverix.formats import oci
from souverix.payloads.errors import PayloadError
from souverix.v1 import artifact_pb2, release_pb2

#: Reasons of findings.
IMAGE_MISMATCH: Final = "IMAGE_MISMATCH"
IMAGE_NOT_HELD: Final = "IMAGE_NOT_HELD"

#: Longest wait for the documents of one platform, in seconds. Other artifacts and the caller of a write wait, too.
READ_TIMEOUT_S: Final = 5.0


class ImageChains:
    """Reads the documents of images from the payloads of one replica, which fetches what it lacks from the parent."""

    def __init__(
        self, replica: Replica, payloads: ReplicatedPayloads, rights: PayloadAuthorizer
    ) -> None:
        self._replica = replica
        self._payloads = payloads
        self._rights = rights

    async def problem_of(
        self, domain: str, spec: artifact_pb2.ArtifactSpec
    ) -> artifact_pb2.Finding | None:
        """Returns why an artifact's platforms are not proved to be its image's. None: they are, or it is no image."""
        for number, content in enumerate(spec.platforms):
            if not content.image_id:
                continue
            evidence, platform = f"platforms[{number}]", format_platform(content.platform)
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    digests = {spec.digest, content.digest, content.image_id}
                    documents = {each: await self._document(domain, each) for each in digests}
            except (PayloadError, OSError):
                message = f"this controller lacks the image's index, or its manifest or configuration for {platform}"
                return artifact_pb2.Finding(
                    evidence=evidence, reason=IMAGE_NOT_HELD, message=message
                )
            if message := await asyncio.to_thread(_mismatch, spec.digest, content, documents):
                return artifact_pb2.Finding(
                    evidence=evidence, reason=IMAGE_MISMATCH, message=message
                )
        return None

    async def _document(self, domain: str, digest: str) -> bytes:
        """Returns a payload, or enough to see that it is too large for a document. Raises `PayloadError`, `OSError`."""
        table = self._replica.state.authority
        if not table.is_within(self._replica.config.controller.domain, domain):
            await self._rights.check({domain, *table.subtree_of(domain)}, digest)
        data = bytearray()
        async with aclosing(self._payloads.read(digest, 0)) as pieces:
            async for piece in pieces:
                data += piece.data
                if len(data) > oci.MAX_DOCUMENT_BYTES:
                    break
        return bytes(data)


def _mismatch(
    digest: str, content: release_pb2.PlatformContent, documents: dict[str, bytes]
) -> str:
    """Returns how a content differs from the image that a digest names; empty if it does not."""
    other = f"{digest} names another content for {format_platform(content.platform)}"
    try:
        image = oci.resolve_image(digest, content.platform.architecture, documents.__getitem__)
    except KeyError:
        return other
    except oci.InvalidImage as error:
        return str(error)
    named = (image.manifest.digest, image.id, {blob.digest for blob in image.blobs})
    return (
        ""
        if named == (content.digest, content.image_id, set(required_payloads(content)))
        else other
    )
