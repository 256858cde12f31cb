"""Records which domains own stored content: those that have proven that they have it.

The records are beside the content and not in the log, so that nothing that a child writes can make one. Each is an
empty file, named by digest and domain. So replicas can share the directory, and a record is never half written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

from controller.replica.additions import Additions, Item
from federation.events.identifiers import is_valid_id
from souverix.internal.v1 import content_pb2
from souverix.payloads.files import is_digest
from souverix.trust.durable_files import sync_directory

T = TypeVar("T")

#: A single thread, so that a query sees every record whose write was started before it.
_THREAD = ThreadPoolExecutor(1, "owners")


class Owned(NamedTuple):
    """A domain's claim to the content with a digest."""

    domain: str
    digest: str

    @property
    def is_valid(self) -> bool:
        """Whether domain and digest are well-formed. Invalid claims are never recorded."""
        return is_valid_id(self.domain) and is_digest(self.digest)


class Owners:
    """The records of one kind of content. All methods raise `OSError`."""

    def __init__(
        self, directory: Path, kind: content_pb2.ContentKind, additions: Additions
    ) -> None:
        self.kind = kind
        self._additions = additions
        self._directory = directory

    async def add(self, owned: Iterable[Owned]) -> None:
        """Records owners durably."""
        claims = [each for each in owned if each.is_valid]
        # Offered first: the thread goes on if this task is cancelled.
        self._additions.add(Item(kind=self.kind, **each._asdict()) for each in claims)
        await asyncio.get_running_loop().run_in_executor(_THREAD, self._add, claims)

    def share(self, owned: Iterable[Owned], domain: str) -> Future[None]:
        """Starts to record `domain` as a further owner, for each claim that has a record. Later queries see it."""
        claimed = list(owned)
        return _THREAD.submit(
            lambda: self._add(Owned(domain, each.digest) for each in claimed if self._has(each))
        )

    async def of(self, digest: str) -> frozenset[str]:
        """Returns the owners of some content."""
        if not is_digest(digest):
            return frozenset()
        name = digest.partition(":")[2]
        return frozenset(each.domain for each in await self._find(f"{name[:2]}/{name}.*"))

    async def unproven(self, claimed: Iterable[Owned]) -> set[Owned]:
        """Returns the claims for which there is no record."""
        claims = list(claimed)
        return await self._query(lambda: {each for each in claims if not self._has(each)})

    async def all(self, prefix: str = "??") -> list[Owned]:
        """Returns all records, or those of the digests whose first two digits match a pattern."""
        return await self._find(f"{prefix}/*")

    async def _find(self, pattern: str) -> list[Owned]:
        names = await self._query(lambda: [path.name for path in self._directory.glob(pattern)])
        parts = (name.partition(".") for name in sorted(names))
        return [Owned(domain, f"sha256:{digits}") for digits, _, domain in parts]

    async def _query(self, query: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(_THREAD, query)

    def _has(self, owned: Owned) -> bool:
        return owned.is_valid and self._path(owned).exists()

    def _add(self, owned: Iterable[Owned]) -> None:
        changed = set[Path]()
        for each in owned:
            if each.is_valid and not (path := self._path(each)).exists():
                for parent in reversed([at for at in path.parents if not at.exists()]):
                    parent.mkdir(mode=0o700, exist_ok=True)
                    changed.add(parent.parent)
                path.touch(mode=0o600)
                changed.add(path.parent)
        for directory in changed:
            sync_directory(directory)

    def _path(self, owned: Owned) -> Path:
        name = owned.digest.partition(":")[2]
        return self._directory / name[:2] / f"{name}.{owned.domain}"


class Ownership:
    """The owners of all content of one replica. All methods raise `OSError`."""

    def __init__(self, directory: Path, additions: Additions) -> None:
        #: Blobs and their chunks, by the domains whose nodes have sent them.
        self.reported = Owners(directory / "reported", content_pb2.CONTENT_KIND_REPORTED, additions)
        #: Payloads and SBOMs of artifacts, by the domains for which they were uploaded or declared.
        self.uploaded = Owners(directory / "uploaded", content_pb2.CONTENT_KIND_UPLOADED, additions)
        self._kinds = {"reported": self.reported, "uploaded": self.uploaded}

    async def index(self, prefix: str) -> list[Item]:
        """Returns the records of the digests whose first two digits match a pattern, for another replica."""
        return [
            Item(kind=owners.kind, **each._asdict())
            for owners in self._kinds.values()
            for each in await owners.all(prefix)
        ]

    async def copy(self, items: Sequence[Item]) -> None:
        """Adds those records among the items of another replica that are new here."""
        for owners in self._kinds.values():
            claims = (Owned(each.domain, each.digest) for each in items if each.kind == owners.kind)
            if new := await owners.unproven(claims):
                await owners.add(new)

    async def dump(self) -> bytes:
        """Returns all records for a backup, one in each line: kind, domain, digest."""
        lines = [
            f"{kind} {domain} {digest}\n"
            for kind, owners in self._kinds.items()
            for domain, digest in await owners.all()
        ]
        return "".join(lines).encode()

    async def load(self, dumped: bytes) -> None:
        """Adds the records of a backup. Skips malformed lines."""
        rows = [line.split() for line in dumped.decode(errors="replace").splitlines()]
        for kind, owners in self._kinds.items():
            await owners.add(Owned(*row[1:]) for row in rows if len(row) == 3 and row[0] == kind)
