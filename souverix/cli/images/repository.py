"""Reads images from a registry (OCI Distribution Specification 1.1)."""

import re
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

from souverix.cli.images.registry_client import RegistryClient, RegistryUnavailable
from souverix.cli.images.source import COSIGN_SUFFIXES, Chunks, Source, fallback_tag, join_chunks
from souverix.client.errors import BadInput
from souverix.formats import oci

#: Maximum number of times an interrupted blob download is resumed.
MAX_RESUMES = 5

#: Maximum number of referrers, and of referrer list pages, per digest.
MAX_REFERRERS = oci.MAX_ENTRIES
MAX_PAGES = 16

#: Distribution reports OCI images as not found unless the request accepts the OCI media types.
_ACCEPT = {"Accept": ", ".join(oci.INDEX_TYPES + oci.MANIFEST_TYPES)}

_REFERENCE_PATTERN = re.compile(
    r"(?P<host>(?:localhost|[a-z0-9-]+(?:\.[a-z0-9-]+)+|\[[0-9a-f:]+\]|[a-z0-9-]+(?=:))(?::[0-9]{1,5})?)"
    r"/(?P<repository>[a-z0-9][a-z0-9._-]*(?:/[a-z0-9][a-z0-9._-]*)*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?(?:@(?P<digest>sha256:[0-9a-f]{64}))?",
    re.ASCII,
)


class Repository(Source):
    """An image referenced as HOST/REPOSITORY[:TAG][@DIGEST]. `options` are passed to `RegistryClient`."""

    def __init__(self, reference: str, **options: Any) -> None:
        match = _REFERENCE_PATTERN.fullmatch(reference.removeprefix("docker://"))
        if match is None:
            raise BadInput(
                f"invalid image reference {reference!r}: expected HOST/REPOSITORY:TAG, "
                "HOST/REPOSITORY@DIGEST or oci:DIRECTORY",
                "include the registry host, as in registry.example.org/shop/web:1.27",
            )
        host, repository, self.tag, self.digest = match.groups("")
        self.name = repository.rpartition("/")[2]
        self._path = f"{host}/{repository}"
        self.client = RegistryClient(host, repository, **options)

    def uri(self, digest: str) -> str:
        """See `Source.uri`."""
        return f"{self._path}@{digest}"

    def resolve(self) -> tuple[str, bytes]:
        """See `Source.resolve`. A digest in the reference takes precedence over the tag."""
        data = self.manifest(self.digest or self.tag or "latest")
        return self.digest or oci.compute_digest(data), data

    def manifest(self, digest: str) -> bytes:
        """See `Source.manifest`. Also accepts a tag. Raises the result of `error_from_response` on failure."""
        with self.client.get(f"manifests/{digest}", _ACCEPT) as response:
            if not response.is_success:
                raise self.client.error_from_response(response, digest)
            return join_chunks(self.client.iter_body(response), oci.MAX_DOCUMENT_BYTES, digest)

    def blob(self, digest: str) -> Chunks:
        """See `Source.blob`. Resumes interrupted downloads."""
        position = 0
        for resume_count in range(MAX_RESUMES + 1):
            try:
                for chunk in self._download_blob(digest, position):
                    position += len(chunk)
                    yield chunk
            except RegistryUnavailable:
                if not position or resume_count == MAX_RESUMES:
                    raise
            else:
                return

    def attached(self, digest: str) -> Iterator[bytes]:
        """See `Source.attached`. Reads all referrers, because `artifactType` is unreliable. Raises InvalidImage."""
        for suffix in COSIGN_SUFFIXES:
            yield from self._fetch_optional_manifest(fallback_tag(digest) + suffix)
        # Read both the fallback tag and the referrers API, because the tag survives a migration to a newer registry.
        referrers: dict[str, None] = {}
        for data in (*self._fetch_optional_manifest(fallback_tag(digest)), *self._fetch_referrer_pages(digest)):
            if isinstance(index := oci.parse(data), oci.Index):
                referrers.update((entry.digest, None) for entry in index.manifests)
        if len(referrers) > MAX_REFERRERS:
            raise oci.InvalidImage(f"{digest} has more than {MAX_REFERRERS} referrers")
        for referrer in referrers:
            yield from self._fetch_optional_manifest(referrer)

    def _download_blob(self, digest: str, position: int) -> Chunks:
        headers = {"Range": f"bytes={position}-"} if position else {}
        with self.client.get(f"blobs/{digest}", headers) as response:
            if not response.is_success:
                raise self.client.error_from_response(response, digest)
            skip_bytes = 0 if response.status_code == HTTPStatus.PARTIAL_CONTENT else position
            for chunk in self.client.iter_body(response):
                if new_data := chunk[skip_bytes:]:
                    yield new_data
                skip_bytes = max(skip_bytes - len(chunk), 0)

    def _fetch_optional_manifest(self, name: str) -> Iterator[bytes]:
        """Yields a manifest, if it exists."""
        with self.client.get(f"manifests/{name}", _ACCEPT) as response:
            if response.is_success:
                yield join_chunks(self.client.iter_body(response), oci.MAX_DOCUMENT_BYTES, name)
            elif response.status_code != HTTPStatus.NOT_FOUND:
                raise self.client.error_from_response(response, name)

    def _fetch_referrer_pages(self, digest: str) -> Iterator[bytes]:
        """Yields the pages returned by the referrers API.

        Yields nothing if the registry does not support this API. Such registries respond with a 4xx status or an HTML
        page.
        """
        path = f"referrers/{digest}"
        for _ in range(MAX_PAGES):
            with self.client.get(path, {"Accept": oci.INDEX}) as response:
                if response.is_server_error or response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
                    raise self.client.error_from_response(response, f"the referrers of {digest}")
                if not (response.is_success and "json" in response.headers.get("Content-Type", "")):
                    return
                yield join_chunks(self.client.iter_body(response), oci.MAX_DOCUMENT_BYTES, "the referrer list")
                if "next" not in response.links:
                    return
                path = str(response.url.join(response.links["next"]["url"]))
        raise oci.InvalidImage(f"the referrer list of {digest} has more than {MAX_PAGES} pages")
