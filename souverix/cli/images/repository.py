"""An image in a registry (OCI Distribution Specification 1.1)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

from souverix.cli.images.registry_client import RegistryClient, RegistryUnavailable
from souverix.cli.images.source import COSIGN_SUFFIXES, Chunks, Source, joined, tag_of
from souverix.client.errors import BadInput
from souverix.formats import oci

#: How often the download of one blob is continued after a cut.
MAX_CUTS = 5

#: Most referrers of one digest, and most pages in which they are listed.
MAX_REFERRERS = oci.MAX_ENTRIES
MAX_PAGES = 16

#: Without OCI's types here, Distribution answers that an OCI image does not exist.
_ACCEPT = {"Accept": ", ".join(oci.INDEX_TYPES + oci.MANIFEST_TYPES)}

_REFERENCE = re.compile(
    r"(?P<host>(?:localhost|[a-z0-9-]+(?:\.[a-z0-9-]+)+|\[[0-9a-f:]+\]|[a-z0-9-]+(?=:))(?::[0-9]{1,5})?)"
    r"/(?P<repository>[a-z0-9][a-z0-9._-]*(?:/[a-z0-9][a-z0-9._-]*)*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?(?:@(?P<digest>sha256:[0-9a-f]{64}))?",
    re.ASCII,
)


class Repository(Source):
    """The image HOST/REPOSITORY[:TAG][@DIGEST]. `options` are those of `RegistryClient`."""

    def __init__(self, reference: str, **options: Any) -> None:
        match = _REFERENCE.fullmatch(reference.removeprefix("docker://"))
        if match is None:
            raise BadInput(
                f"{reference!r} is not HOST/REPOSITORY:TAG, HOST/REPOSITORY@DIGEST or oci:DIRECTORY",
                "name the registry too, such as registry.example.org/shop/web:1.27",
            )
        host, repository, self.tag, self.digest = match.groups("")
        self.name = repository.rpartition("/")[2]
        self._path = f"{host}/{repository}"
        self.client = RegistryClient(host, repository, **options)

    def uri(self, digest: str) -> str:
        """See `Source.uri`."""
        return f"{self._path}@{digest}"

    def resolve(self) -> tuple[str, bytes]:
        """See `Source.resolve`. If the user gave a digest, the tag is not looked up."""
        data = self.manifest(self.digest or self.tag or "latest")
        return self.digest or oci.digest_of(data), data

    def manifest(self, digest: str) -> bytes:
        """See `Source.manifest`. It also takes a tag. Raises the client's `refusal`."""
        with self.client.get(f"manifests/{digest}", _ACCEPT) as response:
            if not response.is_success:
                raise self.client.refusal(response, digest)
            return joined(self.client.body(response), oci.MAX_DOCUMENT_BYTES, digest)

    def blob(self, digest: str) -> Chunks:
        """See `Source.blob`. It continues after a cut."""
        position = 0
        for cuts in range(MAX_CUTS + 1):
            try:
                for chunk in self._blob_from(digest, position):
                    position += len(chunk)
                    yield chunk
            except RegistryUnavailable:
                if not position or cuts == MAX_CUTS:
                    raise
            else:
                return

    def attached(self, digest: str) -> Iterator[bytes]:
        """See `Source.attached`. Entries can have a wrong `artifactType`, so each is read. Raises InvalidImage."""
        for suffix in COSIGN_SUFFIXES:
            yield from self._tagged(tag_of(digest) + suffix)
        # Both lists are read: the tag stays when its repository moves to a registry that has the API.
        referrers: dict[str, None] = {}
        for data in (*self._tagged(tag_of(digest)), *self._referrer_pages(digest)):
            if isinstance(index := oci.parse(data), oci.Index):
                referrers.update((entry.digest, None) for entry in index.manifests)
        if len(referrers) > MAX_REFERRERS:
            raise oci.InvalidImage(f"{digest} has more than {MAX_REFERRERS} referrers")
        for referrer in referrers:
            yield from self._tagged(referrer)

    def _blob_from(self, digest: str, position: int) -> Chunks:
        headers = {"Range": f"bytes={position}-"} if position else {}
        with self.client.get(f"blobs/{digest}", headers) as response:
            if not response.is_success:
                raise self.client.refusal(response, digest)
            skipped = 0 if response.status_code == HTTPStatus.PARTIAL_CONTENT else position
            for chunk in self.client.body(response):
                if rest := chunk[skipped:]:
                    yield rest
                skipped = max(skipped - len(chunk), 0)

    def _tagged(self, name: str) -> Iterator[bytes]:
        """Yields a manifest, if it exists."""
        with self.client.get(f"manifests/{name}", _ACCEPT) as response:
            if response.is_success:
                yield joined(self.client.body(response), oci.MAX_DOCUMENT_BYTES, name)
            elif response.status_code != HTTPStatus.NOT_FOUND:
                raise self.client.refusal(response, name)

    def _referrer_pages(self, digest: str) -> Iterator[bytes]:
        """Yields the answers of the referrers API. Registries without it refuse in many ways, or send a web page."""
        path = f"referrers/{digest}"
        for _ in range(MAX_PAGES):
            with self.client.get(path, {"Accept": oci.INDEX}) as response:
                if response.is_server_error or response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
                    raise self.client.refusal(response, f"the referrers of {digest}")
                if not (response.is_success and "json" in response.headers.get("Content-Type", "")):
                    return
                yield joined(
                    self.client.body(response), oci.MAX_DOCUMENT_BYTES, "the list of referrers"
                )
                if "next" not in response.links:
                    return
                path = str(response.url.join(response.links["next"]["url"]))
        raise oci.InvalidImage(f"the referrers of {digest} take more than {MAX_PAGES} pages")
