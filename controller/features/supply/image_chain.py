"""Verifies that an artifact's platform entries match the OCI image identified by its digest.

A signature covers only that digest. The manifests, image IDs and layers in the spec are unverified claims by its
author.
"""

import asyncio
from contextlib import aclosing
from typing import Final

from controller.fleet.supply.platforms import format_platform, get_required_payloads
from controller.replica.replica import Replica
from controller.sync.content.payload_authorizer import PayloadAuthorizer
from controller.sync.content.replicated_payloads import ReplicatedPayloads
from souverix.formats import oci
from souverix.payloads.errors import PayloadError
from souverix.v1 import artifact_pb2, release_pb2

#: Finding reasons.
IMAGE_MISMATCH: Final = "IMAGE_MISMATCH"
IMAGE_NOT_STORED: Final = "IMAGE_NOT_STORED"

#: Timeout for reading one platform's image metadata, in seconds. The wait blocks other artifacts and the client.
READ_TIMEOUT_S: Final = 5.0


class ImageChainVerifier:
    """Checks images against their metadata in the payload store, which fetches missing payloads from the parent."""

    def __init__(self, replica: Replica, payloads: ReplicatedPayloads, payload_authorizer: PayloadAuthorizer) -> None:
        self._replica = replica
        self._payloads = payloads
        self._payload_authorizer = payload_authorizer

    async def find_problem(self, domain: str, spec: artifact_pb2.ArtifactSpec) -> artifact_pb2.Finding | None:
        """Returns a finding if an image's declared platforms cannot be verified.

        Returns None if the platforms match the image, or if the artifact is not an image.
        """
        for index, content in enumerate(spec.platforms):
            if not content.image_id:
                continue
            evidence, platform = f"platforms[{index}]", format_platform(content.platform)
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    digests = {spec.digest, content.digest, content.image_id}
                    documents = {digest: await self._read_document(domain, digest) for digest in digests}
            except PayloadError, OSError:
                message = (
                    f"the image index, manifest or configuration for {platform} is not available on this controller"
                )
                return artifact_pb2.Finding(evidence=evidence, reason=IMAGE_NOT_STORED, message=message)
            if message := await asyncio.to_thread(_describe_mismatch, spec.digest, content, documents):
                return artifact_pb2.Finding(evidence=evidence, reason=IMAGE_MISMATCH, message=message)
        return None

    async def _read_document(self, domain: str, digest: str) -> bytes:
        """Reads a payload, stopping once it exceeds the document size limit. Raises `PayloadError` or `OSError`."""
        table = self._replica.state.authority
        if not table.is_within(self._replica.config.controller.domain, domain):
            await self._payload_authorizer.require_access({domain, *table.list_subtree(domain)}, digest)
        data = bytearray()
        async with aclosing(self._payloads.read(digest, 0)) as chunks:
            async for chunk in chunks:
                data += chunk.data
                if len(data) > oci.MAX_DOCUMENT_BYTES:
                    break
        return bytes(data)


def _describe_mismatch(digest: str, content: release_pb2.PlatformContent, documents: dict[str, bytes]) -> str:
    """Describes how a platform entry differs from the image `digest`, or returns an empty string if it matches."""
    message = f"image {digest} does not match the declared content for {format_platform(content.platform)}"
    try:
        image = oci.resolve_image(digest, content.platform.architecture, documents.__getitem__)
    except KeyError:
        return message
    except oci.InvalidImage as error:
        return str(error)
    actual_digests = (image.manifest.digest, image.id, {blob.digest for blob in image.blobs})
    return "" if actual_digests == (content.digest, content.image_id, set(get_required_payloads(content))) else message
