"""Records which domains own stored content. A domain becomes an owner by proving that it has the content.

Ownership records are stored with the content rather than in the log, so that a child controller cannot forge one by
writing an event. Each record is an empty file named after the digest and domain. Creating a record is therefore atomic,
and replicas can share the directory.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from controller.content.content_feed import ContentFeed, Item
from souverix.files import sync_directory
from souverix.internal.v1 import content_pb2
from souverix.trust.digests import is_digest
from souverix.typed_values import is_valid_id

#: A single thread, so that a query sees every record whose write was started before it.
_THREAD = ThreadPoolExecutor(1, "owners")


class ContentClaim(NamedTuple):
    """A domain's claim to own the content identified by a digest."""

    domain: str
    digest: str

    @property
    def is_valid(self) -> bool:
        """Whether domain and digest are well-formed. Invalid claims are never recorded."""
        return is_valid_id(self.domain) and is_digest(self.digest)


class OwnerIndex:
    """The ownership records for one kind of content. All methods can raise `OSError`."""

    def __init__(self, directory: Path, kind: content_pb2.ContentKind, additions: ContentFeed) -> None:
        self.kind = kind
        self._additions = additions
        self._directory = directory

    async def add(self, new_claims: Iterable[ContentClaim]) -> None:
        """Records owners durably."""
        claims = [claim for claim in new_claims if claim.is_valid]
        # Publish to the other replicas first, because the thread keeps running if this task is cancelled.
        self._additions.add(Item(kind=self.kind, **claim._asdict()) for claim in claims)
        await asyncio.get_running_loop().run_in_executor(_THREAD, self._add, claims)

    def share(self, source_claims: Iterable[ContentClaim], domain: str) -> Future[None]:
        """Adds `domain` as a co-owner for each recorded claim, in the background. Later queries see the result."""
        claims = list(source_claims)
        return _THREAD.submit(
            lambda: self._add(ContentClaim(domain, claim.digest) for claim in claims if self._is_recorded(claim))
        )

    async def find_owning_domains(self, digest: str) -> frozenset[str]:
        """Returns the domains that own `digest`."""
        if not is_digest(digest):
            return frozenset()
        name = digest.partition(":")[2]
        return frozenset(claim.domain for claim in await self._find(f"{name[:2]}/{name}.*"))

    async def unproven(self, claimed: Iterable[ContentClaim]) -> set[ContentClaim]:
        """Returns the claims for which no ownership has been recorded."""
        claims = list(claimed)
        return await self._query(lambda: {claim for claim in claims if not self._is_recorded(claim)})

    async def list_claims(self, prefix: str = "??") -> list[ContentClaim]:
        """Returns the records whose digest starts with two hex digits that match the glob pattern `prefix`."""
        return await self._find(f"{prefix}/*")

    async def _find(self, pattern: str) -> list[ContentClaim]:
        names = await self._query(lambda: [path.name for path in self._directory.glob(pattern)])
        parts = (name.partition(".") for name in sorted(names))
        return [ContentClaim(domain, f"sha256:{digits}") for digits, _, domain in parts]

    async def _query[T](self, query: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(_THREAD, query)

    def _is_recorded(self, claim: ContentClaim) -> bool:
        return claim.is_valid and self._path(claim).exists()

    def _add(self, claims: Iterable[ContentClaim]) -> None:
        changed_directories = set[Path]()
        for claim in claims:
            if claim.is_valid and not (path := self._path(claim)).exists():
                for parent in reversed([ancestor for ancestor in path.parents if not ancestor.exists()]):
                    parent.mkdir(mode=0o700, exist_ok=True)
                    changed_directories.add(parent.parent)
                path.touch(mode=0o600)
                changed_directories.add(path.parent)
        for directory in changed_directories:
            sync_directory(directory)

    def _path(self, claim: ContentClaim) -> Path:
        name = claim.digest.partition(":")[2]
        return self._directory / name[:2] / f"{name}.{claim.domain}"


class Ownership:
    """The ownership records for all of a replica's content. All methods can raise `OSError`."""

    def __init__(self, directory: Path, additions: ContentFeed) -> None:
        #: Blobs and their chunks, owned by the domains whose nodes reported them.
        self.reported = OwnerIndex(directory / "reported", content_pb2.CONTENT_KIND_REPORTED, additions)
        #: Artifact payloads and SBOMs, owned by the domains for which they were uploaded or declared.
        self.uploaded = OwnerIndex(directory / "uploaded", content_pb2.CONTENT_KIND_UPLOADED, additions)
        self._kinds = {"reported": self.reported, "uploaded": self.uploaded}

    async def index(self, prefix: str) -> list[Item]:
        """Returns the records for a two-digit digest prefix (a glob pattern), for replication to another replica."""
        return [
            Item(kind=owners.kind, **claim._asdict())
            for owners in self._kinds.values()
            for claim in await owners.list_claims(prefix)
        ]

    async def copy(self, items: Sequence[Item]) -> None:
        """Stores any new ownership records among another replica's `items`."""
        for owners in self._kinds.values():
            claims = (ContentClaim(item.domain, item.digest) for item in items if item.kind == owners.kind)
            if new_claims := await owners.unproven(claims):
                await owners.add(new_claims)

    async def dump(self) -> bytes:
        """Serializes all records for a backup, one "kind domain digest" line per record."""
        lines = [
            f"{kind} {domain} {digest}\n"
            for kind, owners in self._kinds.items()
            for domain, digest in await owners.list_claims()
        ]
        return "".join(lines).encode()

    async def load(self, data: bytes) -> None:
        """Restores records from a backup, skipping malformed lines."""
        rows = [line.split() for line in data.decode(errors="replace").splitlines()]
        for kind, owners in self._kinds.items():
            await owners.add(ContentClaim(*row[1:]) for row in rows if len(row) == 3 and row[0] == kind)
