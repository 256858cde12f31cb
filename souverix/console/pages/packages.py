"""The page that lists a node's packages, from the SBOM that its agent generated."""

import hashlib
import json
from collections.abc import Mapping
from contextlib import aclosing
from typing import NamedTuple

from souverix.client import AsyncClient, BadInput
from souverix.console.lists import Columns, paginate
from souverix.console.view import PageView
from souverix.v1 import node_pb2

#: Maximum SBOM size. The SBOM for an entire host is about 1 MiB.
MAX_BYTES = 8 * 1024 * 1024

#: Number of cached SBOMs. They are keyed by digest, so entries never become stale.
MAX_CACHED = 4

COLUMNS: Columns = {
    "Package": lambda package: package.name,
    "Version": lambda package: package.version,
    "Package URL": lambda package: package.purl,
}


class SbomPackage(NamedTuple):
    """A package that is installed on a node."""

    name: str
    version: str
    purl: str


_cache: dict[str, list[SbomPackage]] = {}


async def find_packages(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists a node's packages whose names contain the `name` parameter."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    digest = next((blob.digest for blob in node.inventory.blobs if blob.name == "sbom"), "")
    text = query.get("name", "").strip().lower()
    packages = await _load_packages(client, digest) if digest else []
    matches = [package for package in packages if text in package.name.lower()]
    values = {"node": node, "text": text, "listing": paginate(matches, query, COLUMNS), "has_packages": bool(packages)}
    return PageView("packages", "Packages", values, node.domain, is_live=False)


async def _load_packages(client: AsyncClient, digest: str) -> list[SbomPackage]:
    """Returns the packages in an SBOM, downloading it unless it is cached.

    Raises:
        ClientError: If the download fails or is denied.
        BadInput: If the SBOM is too large, corrupt or malformed.
    """
    request = node_pb2.DownloadBlobRequest(digest=digest)
    if digest in _cache:
        # The cache is shared between users, so start a download anyway to have the controller authorize and audit the
        # read.
        async with aclosing(client.stream(request)) as chunks:
            await anext(chunks)
    if digest not in _cache:
        content = bytearray()
        async for chunk in client.stream(request):
            content += chunk.data
            if chunk.size_bytes > MAX_BYTES:
                raise BadInput("The SBOM is too large to display. Use the Software page to search its packages.")
        if f"sha256:{hashlib.sha256(content).hexdigest()}" != digest:
            raise BadInput("The SBOM is corrupt: its content does not match its digest.")
        _cache[digest] = _parse_sbom(bytes(content))
        if len(_cache) > MAX_CACHED:
            del _cache[next(iter(_cache))]
    return _cache[digest]


def _parse_sbom(content: bytes) -> list[SbomPackage]:
    """Parses the packages from an untrusted CycloneDX document. Raises `BadInput` if it is malformed."""
    try:
        components = json.loads(content).get("components", ())
        return sorted(
            SbomPackage(*(str(component.get(name, "")) for name in SbomPackage._fields)) for component in components
        )
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise BadInput("The SBOM is not a valid CycloneDX document.") from error
