"""Indexes SBOM documents by component, in SQLite.

Documents are named by their digest, so no entry can be wrong. The file is a cache, and may be deleted at any time.

For each version of a component (and the source it was built from), the index stores the numbers of the documents that
contain it. They are stored in segments of 8192 documents. A segment is a bitmap, or a list of 16-bit numbers if there
are only a few (Chambi, Lemire et al., "Better bitmap performance with Roaring bitmaps", 2016). So 30 million pairs of
component and document take about ten megabytes, and a query reads a few hundred short rows. The types of packages that
a document covers are stored in the same way as components. Documents are added in batches. The segment that is being
filled stays in memory until its batch is written.
"""

from __future__ import annotations

import functools
import sqlite3
import threading
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.eventlog.disk import close_on_error, disk_unwritable_reason
from controller.features.supply.sboms.distributions import is_release
from controller.features.supply.sboms.purls import Package, pypi_name
from controller.features.supply.sboms.question import Question
from controller.features.supply.sboms.sbom import EVERY_KIND, Component, Sbom
from controller.features.supply.sboms.version_ranges import InRange

Bits = npt.NDArray[np.bool_]

#: Version of the tables. A file with another version is replaced by an empty one.
LAYOUT: Final = 3

#: Documents in one segment. Its bitmap takes one KiB.
SEGMENT: Final = 8192
MAP_BYTES: Final = SEGMENT // 8

#: Largest number of members for which a list is shorter than a bitmap.
LIST_MEMBERS: Final = MAP_BYTES // 2 - 1

#: Largest file. Above this no documents are added, and their nodes count as not read.
MAX_FILE_BYTES: Final = 1024 * 1024 * 1024

#: SQLite's page cache.
CACHE_KIB: Final = 32 * 1024

#: Values in one query. SQLite's own limit is much higher.
MAX_QUERY_VALUES: Final = 500

_TABLES: Final = """
CREATE TABLE package (
    id INTEGER PRIMARY KEY, type TEXT NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL,
    UNIQUE (name, type, namespace));
CREATE INDEX package_name ON package (name COLLATE NOCASE);
CREATE TABLE component (
    id INTEGER PRIMARY KEY, package INTEGER NOT NULL, version TEXT NOT NULL,
    source INTEGER NOT NULL, source_version TEXT NOT NULL, distro_release TEXT NOT NULL,
    UNIQUE (package, version, source, source_version, distro_release));
CREATE INDEX component_source ON component (source);
CREATE TABLE document (
    id INTEGER PRIMARY KEY, digest TEXT NOT NULL UNIQUE, reason TEXT NOT NULL,
    components INTEGER NOT NULL, unidentified INTEGER NOT NULL);
CREATE TABLE posting (
    component INTEGER NOT NULL, segment INTEGER NOT NULL, members BLOB NOT NULL,
    PRIMARY KEY (component, segment)) WITHOUT ROWID;
"""


#: The source of a component if it is unknown what the component was built from.
NO_SOURCE: Final = 0

#: Notes about a type of packages, stored as versions. The first: the document covers this type. The second: it does not
#: name the sources of such packages.
COVERED: Final = "covered"
_SOURCELESS: Final = "sourceless"


class _Row(NamedTuple):
    """A component with its package."""

    type: str
    namespace: str
    name: str
    version: str
    id: int
    source: int
    source_version: str
    distro_release: str


class Document(NamedTuple):
    """The index entry of a document."""

    number: int
    #: Why the document is invalid. Empty if it is valid.
    reason: str
    component_count: int
    unidentified_count: int


class VersionMatch(NamedTuple):
    """A version that is in the range, or may be, and the documents that contain it."""

    purl: str
    #: The stored members, by segment.
    members: Mapping[int, bytes]

    def is_in(self, document: int) -> bool:
        """Returns whether a document contains this version."""
        segment, index_in_segment = divmod(document, SEGMENT)
        members = self.members.get(segment, b"")
        if len(members) == MAP_BYTES:
            return bool(members[index_in_segment >> 3] >> (index_in_segment & 7) & 1)
        numbers = memoryview(members).cast("H")
        index = bisect_left(numbers, index_in_segment)
        return index < len(numbers) and numbers[index] == index_in_segment


@dataclass(frozen=True, slots=True)
class PackageMatches:
    """The result of a query for a package and a range of versions. The arrays are indexed by document number."""

    affected: Bits
    #: Documents with a version that cannot be compared with the range.
    unknown: Bits
    #: Documents that do not cover this type of package, so they would not list it.
    uncovered: Bits
    versions: Sequence[VersionMatch]
    documents: int


class SbomStore:
    """The index in one file. All calls block on disk I/O. Calls from several threads run one after the other."""

    def __init__(self, path: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
        #: Documents that were added since the file was opened.
        self.added_count = 0
        self._path = path
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._db = self._open()
        self._packages: dict[Package, int] = {}
        self._components: dict[tuple[int, str, int, str, str], int] = {}

    def close(self) -> None:
        """Closes the file."""
        with self._lock:
            self._db.close()

    @property
    def size_bytes(self) -> int:
        """Size of the file's pages in bytes."""
        with self._lock:
            return self._size_bytes()

    def lookup(self, digests: Iterable[str]) -> dict[str, Document]:
        """Returns the entries of those digests that are in the index."""
        unique_digests = list(dict.fromkeys(digests))
        entries: dict[str, Document] = {}
        with self._lock:
            for start in range(0, len(unique_digests), MAX_QUERY_VALUES):
                chunk = unique_digests[start : start + MAX_QUERY_VALUES]
                placeholders = ",".join("?" * len(chunk))
                rows = self._db.execute(
                    f"SELECT digest, id, reason, components, unidentified FROM document"  # noqa: S608 placeholders only
                    f" WHERE digest IN ({placeholders})",
                    chunk,
                )
                entries.update((row[0], Document(*row[1:])) for row in rows)
        return entries

    def add(self, documents: Sequence[tuple[str, Sbom | str]]) -> dict[str, Document]:
        """Adds documents by digest, each with its contents or the reason why it is invalid. Uses one transaction.

        Adds nothing if the file has reached its largest size. Returns the entries of all documents that are now in the
        index. Raises `sqlite3.Error`.
        """
        added: dict[str, Document] = {}
        existing = self.lookup(digest for digest, _ in documents)
        with self._lock, self._db:
            if self._size_bytes() >= self._max_bytes:
                return existing
            number = self._db.execute("SELECT ifnull(max(id), -1) + 1 FROM document").fetchone()[0]
            open_bitmaps: dict[int, bytearray] = {}
            for digest, sbom in documents:
                if digest in existing or digest in added:
                    continue
                if number % SEGMENT == 0:
                    self._write(number - 1, open_bitmaps)
                    open_bitmaps = {}
                added[digest] = self._insert(number, digest, sbom)
                if isinstance(sbom, Sbom):
                    self._note(number, _notes(sbom), open_bitmaps)
                number += 1
            self._write(number - 1, open_bitmaps)
            self.added_count += len(added)
        return existing | added

    def find(self, question: Question) -> PackageMatches:
        """Returns the documents that contain a package in a range of versions.

        A package also matches if it was built from a source of that name. Only documents that cover all types can rule
        out a plain name.
        """
        affected: dict[int, VersionMatch] = {}
        unknown: dict[int, VersionMatch] = {}
        purl = question.purl
        type_, asked_release = purl.package.type, purl.distro_release
        with self._lock:
            count = self._db.execute("SELECT ifnull(max(id), -1) + 1 FROM document").fetchone()[0]
            evaluate = functools.cache(question.evaluate)
            for row, version, is_certain in self._candidates(question):
                result = evaluate(row.type, version)
                in_release = is_release(row.distro_release, asked_release)
                if result is not InRange.NO and in_release is not False and row.id not in affected:
                    is_affected = result is InRange.YES and is_certain and in_release
                    (affected if is_affected else unknown)[row.id] = VersionMatch(
                        Package(*row[:3]).purl(row.version, row.distro_release),
                        self._members(row.id),
                    )
            covered = [self._noted(each, COVERED, count) for each in (type_, EVERY_KIND)]
            uncovered = ~(covered[0] | covered[1])
            if purl.is_source:
                uncovered |= self._noted(type_, _SOURCELESS, count)
        certain = _documents((each.members for each in affected.values()), count)
        doubtful = _documents((each.members for each in unknown.values()), count)
        matches = (*affected.values(), *unknown.values())
        return PackageMatches(certain, doubtful & ~certain, uncovered, matches, count)

    def _candidates(self, question: Question) -> Iterator[tuple[_Row, str, bool]]:
        """Yields matching components, each with the version to compare and whether the match is certain."""
        purl = question.purl
        for package in self._named(purl.package) if question.is_plain else [purl.package]:
            is_anywhere = package.is_anywhere and not question.is_plain
            for row in self._rows(package, "package", anywhere=is_anywhere):
                if not purl.is_source or row.source == NO_SOURCE:
                    is_certain = not purl.is_source and bool(
                        package.namespace or not purl.package.namespace
                    )
                    yield row, row.version, is_certain
            for row in self._rows(package, "source", anywhere=is_anywhere):
                yield row, row.source_version, True
        for other in purl.maybe:
            for row in self._rows(other, "package"):
                yield row, row.version, False

    def _named(self, plain: Package) -> list[Package]:
        """Returns the packages of all types that have a plain name, and its namespace or none."""
        rows = self._db.execute(
            "SELECT type, namespace, name FROM package WHERE name = ? COLLATE NOCASE"
            " UNION SELECT type, namespace, name FROM package WHERE name = ? AND type = 'pypi'",
            (plain.name, pypi_name(plain.name)),
        )
        return [
            package
            for package in map(Package._make, rows)
            if plain.namespace in ("", package.namespace.lower())
            or not (package.type or package.namespace)
        ]

    def components(self) -> int:
        """Returns the number of component versions in the index."""
        with self._lock:
            count: int = self._db.execute("SELECT count(*) FROM component").fetchone()[0]
        return count

    def components_after(self, last: int) -> tuple[dict[int, Component], int]:
        """Returns the components and notes with an id above `last`, by id, and the number of documents at that time."""
        with self._lock:
            count = self._db.execute("SELECT ifnull(max(id), -1) + 1 FROM document").fetchone()[0]
            rows = self._db.execute(
                "SELECT component.id, own.type, own.namespace, own.name, version, ifnull(origin.name, ''),"
                " source_version, distro_release FROM component JOIN package AS own ON own.id = package"
                " LEFT JOIN package AS origin ON origin.id = source WHERE component.id > ?",
                (last,),
            ).fetchall()
        return {row[0]: Component(Package(*row[1:4]), *row[4:]) for row in rows}, count

    def postings(
        self, components: Sequence[int], segments: range
    ) -> Iterator[list[tuple[int, int, bytes]]]:
        """Yields batches of component, segment and stored members. Other calls can run between two batches."""
        for start in range(0, len(components), MAX_QUERY_VALUES):
            chunk = components[start : start + MAX_QUERY_VALUES]
            with self._lock:
                rows = self._db.execute(
                    "SELECT component, segment, members FROM posting WHERE segment >= ? AND segment < ?"  # noqa: S608 placeholders only
                    f" AND component IN ({','.join('?' * len(chunk))})",
                    (segments.start, segments.stop, *chunk),
                ).fetchall()
            yield rows

    def packages_after(self, number: int) -> list[tuple[int, Package]]:
        """Returns the packages that were added after one, in order, with their numbers from 1."""
        with self._lock:
            query = "SELECT * FROM package WHERE id > ? AND name != '' ORDER BY id"
            return [(row[0], Package(*row[1:])) for row in self._db.execute(query, (number,))]

    def has_any(self, packages: Iterable[int], documents: npt.NDArray[np.int32]) -> bool:
        """Tells whether one of some documents contains one of some packages, all by number."""
        asked = np.bincount(documents, minlength=documents.max(initial=0) + SEGMENT) > 0
        query = "SELECT segment, members FROM component JOIN posting ON component = id WHERE package = ?"
        for package in packages:
            with self._lock:
                rows = self._db.execute(query, (package,)).fetchall()
            for segment, members in rows:
                part = asked[segment * SEGMENT :][:SEGMENT]
                if part.any() and (part & _bits(members)).any():
                    return True
        return False

    def _open(self) -> sqlite3.Connection:
        """Opens the file. Replaces it by an empty one if it is unreadable or has another version. If the disk accepts
        no writes, the index is in memory until the next start.
        """
        if disk_unwritable_reason(self._path.parent):
            return self._create(":memory:")
        with suppress(sqlite3.DatabaseError), close_on_error(self._connect(self._path)) as db:
            if db.execute("PRAGMA user_version").fetchone()[0] == LAYOUT:
                db.execute("SELECT count(*) FROM package").fetchone()
                return db
            db.close()
        with suppress(OSError, sqlite3.OperationalError):
            for suffix in ("", "-wal", "-shm"):
                self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)
            return self._create(self._path)
        return self._create(":memory:")

    def _create(self, where: Path | str) -> sqlite3.Connection:
        with close_on_error(self._connect(where)) as db:
            db.executescript(f"{_TABLES} PRAGMA user_version = {LAYOUT};")
        return db

    def _connect(self, where: Path | str) -> sqlite3.Connection:
        with close_on_error(sqlite3.connect(where, check_same_thread=False)) as db:
            # After a power failure, a cache may lose its last batch, but it must not be corrupt.
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("PRAGMA synchronous = NORMAL")
            db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        return db

    def _size_bytes(self) -> int:
        pages: int = self._db.execute("PRAGMA page_count").fetchone()[0]
        size: int = self._db.execute("PRAGMA page_size").fetchone()[0]
        return pages * size

    def _insert(self, number: int, digest: str, sbom: Sbom | str) -> Document:
        document = (
            Document(number, "", sbom.component_count, sbom.unidentified_count)
            if isinstance(sbom, Sbom)
            else Document(number, sbom, 0, 0)
        )
        self._db.execute(
            "INSERT INTO document VALUES (?, ?, ?, ?, ?)", (number, digest, *document[1:])
        )
        return document

    def _note(
        self, number: int, components: Iterable[Component], open_bitmaps: dict[int, bytearray]
    ) -> None:
        """Adds a document to the bitmaps of its components, in its segment."""
        segment, index_in_segment = divmod(number, SEGMENT)
        byte, bit = index_in_segment >> 3, 1 << (index_in_segment & 7)
        for component in components:
            id_ = self._component_id(component)
            bits = open_bitmaps.get(id_)
            if bits is None:
                bits = open_bitmaps[id_] = self._map_of(id_, segment)
            bits[byte] |= bit

    def _component_id(self, component: Component) -> int:
        package = self._package_id(component.package)
        source = (
            self._package_id(component.package._replace(name=component.source))
            if component.source
            else NO_SOURCE
        )
        key = (
            package,
            component.version,
            source,
            component.source_version,
            component.distro_release,
        )
        id_ = self._components.get(key)
        if id_ is None:
            id_ = self._components[key] = self._id(
                "component (package, version, source, source_version, distro_release)",
                "package = ? AND version = ? AND source = ? AND source_version = ? AND distro_release = ?",
                key,
            )
        return id_

    def _package_id(self, package: Package) -> int:
        id_ = self._packages.get(package)
        if id_ is None:
            id_ = self._packages[package] = self._id(
                "package (type, namespace, name)",
                "type = ? AND namespace = ? AND name = ?",
                package,
            )
        return id_

    def _rows(self, package: Package, by: str, *, anywhere: bool = False) -> list[_Row]:
        """Returns the components that belong to a package, or with `by` "source", those built from it. `anywhere`
        ignores the namespace.
        """
        condition = "" if anywhere else " AND named.namespace = ?"
        rows = self._db.execute(
            "SELECT own.type, own.namespace, own.name, version, component.id, source,"  # noqa: S608 own words
            " source_version, distro_release"
            f" FROM package AS named JOIN component ON {by} = named.id JOIN package AS own ON own.id = package"
            f" WHERE named.name = ? AND named.type = ?{condition}",
            (package.name, package.type, package.namespace)[: 2 + bool(condition)],
        )
        return [_Row(*row) for row in rows]

    def _id(self, table: str, condition: str, values: Sequence[object]) -> int:
        """Returns the id of a row, which may be new. `table` and `condition` must be constants of this module."""
        name = table.partition(" ")[0]
        row = self._db.execute(f"SELECT id FROM {name} WHERE {condition}", values).fetchone()  # noqa: S608
        if row is not None:
            return int(row[0])
        placeholders = ", ".join("?" * len(values))
        cursor = self._db.execute(f"INSERT INTO {table} VALUES ({placeholders})", values)  # noqa: S608
        return int(cursor.lastrowid or 0)

    def _map_of(self, component: int, segment: int) -> bytearray:
        stored = self._db.execute(
            "SELECT members FROM posting WHERE component = ? AND segment = ?", (component, segment)
        ).fetchone()
        if stored is None:
            return bytearray(MAP_BYTES)
        return bytearray(np.packbits(_bits(stored[0]), bitorder="little").tobytes())

    def _write(self, last: int, open_bitmaps: Mapping[int, bytearray]) -> None:
        """Writes the bitmaps of the segment that contains the document `last`."""
        segment = last // SEGMENT
        self._db.executemany(
            "INSERT OR REPLACE INTO posting VALUES (?, ?, ?)",
            ((component, segment, _packed(bits)) for component, bits in open_bitmaps.items()),
        )

    def _members(self, component: int) -> dict[int, bytes]:
        """Returns the stored members of a component, by segment."""
        rows = self._db.execute(
            "SELECT segment, members FROM posting WHERE component = ?", (component,)
        )
        return dict(rows.fetchall())

    def _noted(self, type_: str, note: str, count: int) -> Bits:
        """Returns the documents with a note about a type of packages."""
        rows = self._rows(Package(type_, "", ""), "package")
        return _documents((self._members(row.id) for row in rows if row.version == note), count)


def _notes(sbom: Sbom) -> Iterator[Component]:
    """Yields the components of a document, and its notes in the form of components without a name."""
    yield from sbom.components
    yield from sbom.doubtful
    for type_ in sbom.covers:
        yield Component(Package(type_, "", ""), COVERED)
    for type_ in sbom.without_sources:
        yield Component(Package(type_, "", ""), _SOURCELESS)


def _bits(members: bytes) -> Bits:
    """Returns the bitmap for stored members of a segment."""
    if len(members) == MAP_BYTES:
        return np.unpackbits(np.frombuffer(members, np.uint8), bitorder="little").view(np.bool_)
    bits = np.zeros(SEGMENT, np.bool_)
    bits[np.frombuffer(members, np.uint16)] = True
    return bits


def _documents(stored: Iterable[Mapping[int, bytes]], count: int) -> Bits:
    """Returns the documents that contain at least one of some components."""
    mask = np.zeros(count + SEGMENT, np.bool_)
    for members in stored:
        for segment, packed in members.items():
            offset = segment * SEGMENT
            if len(packed) == MAP_BYTES:
                mask[offset : offset + SEGMENT] |= _bits(packed)
            else:
                mask[offset + np.frombuffer(packed, np.uint16).astype(np.int64)] = True
    return mask[:count]


def _packed(bits: bytearray) -> bytes:
    """Returns the stored form of a bitmap: a list of its members if they are few, else the bitmap."""
    if int.from_bytes(bits, "little").bit_count() > LIST_MEMBERS:
        return bytes(bits)
    members = np.flatnonzero(np.unpackbits(np.frombuffer(bits, np.uint8), bitorder="little"))
    return members.astype(np.uint16).tobytes()
