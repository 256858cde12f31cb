"""The packages of one node, from the SBOM that its agent made."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import aclosing
from typing import NamedTuple

from souverix.client import AsyncClient
from souverix.console.lists import Columns, sliced
from souverix.console.view import View
from souverix.v1 import node_pb2

#: Largest SBOM that is read. One of a whole host has about 1 MiB.
MAX_BYTES = 8 * 1024 * 1024

#: SBOMs that are cached. They have their digest as name, so they never change.
MAX_CACHED = 4

COLUMNS: Columns = {
    "Package": lambda each: each.name,
    "Version": lambda each: each.version,
    "Package URL": lambda each: each.purl,
}


class Package(NamedTuple):
    """A package that is installed on a node."""

    name: str
    version: str
    purl: str


_cache: dict[str, list[Package]] = {}


async def find_packages(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the packages of a node whose names contain a text."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    digest = next((each.digest for each in node.inventory.blobs if each.name == "sbom"), "")
    text = query.get("name", "").strip().lower()
    packages = await _packages(client, digest) if digest else []
    found = [each for each in packages if text in each.name.lower()]
    values = {
        "node": node,
        "text": text,
        "found": sliced(found, query, COLUMNS),
        "has_packages": bool(packages),
    }
    return View("packages", "Packages", values, (node.domain,), is_live=False)


async def _packages(client: AsyncClient, digest: str) -> list[Package]:
    """Returns the packages in an SBOM. Raises `ClientError`, and `ValueError` if it cannot be used."""
    request = node_pb2.DownloadBlobRequest(digest=digest)
    if digest in _cache:
        # People share the cache, but the controller must allow and audit each one's read.
        async with aclosing(client.stream(request)) as chunks:
            await anext(chunks)
    if digest not in _cache:
        content = bytearray()
        async for chunk in client.stream(request):
            content += chunk.data
            if chunk.size_bytes > MAX_BYTES:
                raise ValueError(
                    "The SBOM is too large for this page. The page Software still finds its packages."
                )
        if f"sha256:{hashlib.sha256(content).hexdigest()}" != digest:
            raise ValueError("The SBOM is damaged: it does not match its digest.")
        _cache[digest] = _read(bytes(content))
        if len(_cache) > MAX_CACHED:
            del _cache[next(iter(_cache))]
    return _cache[digest]


def _read(content: bytes) -> list[Package]:
    """Returns the packages in a CycloneDX document. A node made it, so it can be anything. Raises `ValueError`."""
    try:
        components = json.loads(content).get("components", ())
        return sorted(
            Package(*(str(each.get(name, "")) for name in Package._fields)) for each in components
        )
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError("The SBOM cannot be read.") from error
