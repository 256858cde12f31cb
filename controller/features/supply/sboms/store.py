"""An inverted index from package versions to SBOM documents, stored in SQLite.

Documents are identified by digest, so entries never become stale. The file is a cache that can be rebuilt.

Each component (a package version and its source package) has a posting list of the documents that contain it. Posting
lists are split into segments of 8192 documents. A dense segment is stored as a bitmap, and a sparse segment as a list
of 16-bit offsets (Chambi, Lemire et al., "Better bitmap performance with Roaring bitmaps", 2016). For example, a
component in documents 3 and 8200 has two rows: segment 0 with offset 3, and segment 1 with offset 8. Thirty million
component-document pairs take about 10 MB, and a query reads a few hundred short rows.

A document's covered package types are indexed as markers, which are components without a name. Documents are added in
batches, and the current segment stays in memory until its batch is written.
"""

import functools
import sqlite3
import threading
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.eventlog.disk import close_on_error, disk_unwritable_reason
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.distributions import matches_release
from controller.features.supply.sboms.purls import Package, pypi_name
from controller.features.supply.sboms.query import PackageQuery
from controller.features.supply.sboms.sbom import ALL_TYPES, Sbom
from controller.features.supply.sboms.version_ranges import InRange

BoolMask = npt.NDArray[np.bool_]

#: A file with a different schema version is discarded and rebuilt.
SCHEMA_VERSION: Final = 10

#: The number of documents per segment. A segment's bitmap is 1 KiB.
SEGMENT_SIZE: Final = 8192
BITMAP_BYTES: Final = SEGMENT_SIZE // 8

#: Largest number of members for which a list is shorter than a bitmap.
MAX_LIST_MEMBERS: Final = BITMAP_BYTES // 2 - 1

#: Maximum file size. Once it is reached, new documents are not indexed, and their nodes are reported as not read.
MAX_FILE_BYTES: Final = 1024 * 1024 * 1024

#: SQLite page cache size.
CACHE_KIB: Final = 32 * 1024

#: Maximum number of bound parameters per query, well below SQLite's limit.
MAX_QUERY_VALUES: Final = 500

_SCHEMA_SQL: Final = """
CREATE TABLE package (
    id INTEGER PRIMARY KEY, type TEXT NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL,
    UNIQUE (name, type, namespace));
CREATE INDEX package_name ON package (name COLLATE NOCASE);
CREATE TABLE component (
    id INTEGER PRIMARY KEY, package INTEGER NOT NULL, version TEXT NOT NULL,
    source INTEGER NOT NULL, source_version TEXT NOT NULL, distro_release TEXT NOT NULL,
    is_inactive INTEGER NOT NULL, pending_version TEXT NOT NULL, architecture TEXT NOT NULL,
    UNIQUE (package, version, source, source_version, distro_release, is_inactive, pending_version, architecture));
CREATE INDEX component_source ON component (source);
CREATE TABLE document (
    id INTEGER PRIMARY KEY, digest TEXT NOT NULL UNIQUE, reason TEXT NOT NULL,
    components INTEGER NOT NULL, unidentified INTEGER NOT NULL);
CREATE TABLE posting (
    component INTEGER NOT NULL, segment INTEGER NOT NULL, members BLOB NOT NULL,
    PRIMARY KEY (component, segment)) WITHOUT ROWID;
CREATE TABLE dependency (
    document INTEGER NOT NULL, component INTEGER NOT NULL, dependent INTEGER NOT NULL,
    PRIMARY KEY (document, component, dependent)) WITHOUT ROWID;
"""


#: The source package ID of a component whose source is unknown.
NO_SOURCE: Final = 0

#: Markers, stored in the version field. `COVERED` means that the document lists all packages of a type, and
#: `_SOURCELESS` that it does not specify their source packages.
COVERED: Final = "covered"
_SOURCELESS: Final = "sourceless"


class _Row(NamedTuple):
    """A component row joined with its package."""

    type: str
    namespace: str
    name: str
    version: str
    id: int
    source: int
    source_version: str
    distro_release: str


class IndexedSbom(NamedTuple):
    """The index entry of a document."""

    number: int
    #: Why the document is invalid. Empty if it is valid.
    reason: str
    component_count: int
    unidentified_count: int


class VersionMatch(NamedTuple):
    """A package version that is or may be in the queried range, and the documents that contain it."""

    purl: str
    #: The encoded posting list, keyed by segment.
    members: Mapping[int, bytes]

    def is_in(self, document: int) -> bool:
        """Returns whether a document contains this version."""
        segment, index_in_segment = divmod(document, SEGMENT_SIZE)
        members = self.members.get(segment, b"")
        if len(members) == BITMAP_BYTES:
            return bool(members[index_in_segment >> 3] >> (index_in_segment & 7) & 1)
        numbers = memoryview(members).cast("H")
        index = bisect_left(numbers, index_in_segment)
        return index < len(numbers) and numbers[index] == index_in_segment


@dataclass(frozen=True, slots=True)
class PackageMatches:
    """The result of a package query. The arrays are indexed by document number."""

    affected: BoolMask
    #: Documents with a version that cannot be compared with the range.
    unknown: BoolMask
    #: Documents that do not cover this package type, so the package's absence is inconclusive.
    uncovered: BoolMask
    versions: Sequence[VersionMatch]
    documents: int


class SbomStore:
    """The SBOM index database. Methods block on disk I/O, and are serialized by a lock."""

    def __init__(self, path: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
        #: The number of documents added since the file was opened.
        self.added_count = 0
        self._path = path
        self._max_bytes = max_bytes
        self._lock = threading.RLock()
        self._db = self._open()
        self._package_ids: dict[Package, int] = {}
        self._component_ids: dict[tuple[int, str, int, str, str, bool, str, str], int] = {}

    def close(self) -> None:
        """Closes the file."""
        with self._lock:
            self._db.close()

    @property
    def size_bytes(self) -> int:
        """The database size in bytes."""
        with self._lock:
            return self._size_bytes()

    def lookup(self, digests: Iterable[str]) -> dict[str, IndexedSbom]:
        """Returns the index entries for `digests`, omitting digests that are not indexed."""
        unique_digests = list(dict.fromkeys(digests))
        entries: dict[str, IndexedSbom] = {}
        with self._lock:
            for start in range(0, len(unique_digests), MAX_QUERY_VALUES):
                chunk = unique_digests[start : start + MAX_QUERY_VALUES]
                placeholders = ",".join("?" * len(chunk))
                rows = self._db.execute(
                    f"SELECT digest, id, reason, components, unidentified FROM document"  # noqa: S608 placeholders only
                    f" WHERE digest IN ({placeholders})",
                    chunk,
                )
                entries.update((row[0], IndexedSbom(*row[1:])) for row in rows)
        return entries

    def add(self, documents: Sequence[tuple[str, Sbom | str]]) -> dict[str, IndexedSbom]:
        """Indexes (digest, parsed SBOM or error reason) pairs in a single transaction. Raises `sqlite3.Error`.

        Returns the entries of the given documents, including any that were already indexed. Adds nothing if the file
        has reached its maximum size.
        """
        added_documents: dict[str, IndexedSbom] = {}
        with self._transaction():
            existing_documents = self.lookup(digest for digest, _ in documents)
            if self._size_bytes() >= self._max_bytes:
                return existing_documents
            document_number = self._db.execute("SELECT ifnull(max(id), -1) + 1 FROM document").fetchone()[0]
            open_bitmaps: dict[int, bytearray] = {}
            for digest, sbom in documents:
                if digest in existing_documents or digest in added_documents:
                    continue
                if document_number % SEGMENT_SIZE == 0:
                    self._write_bitmaps(document_number - 1, open_bitmaps)
                    open_bitmaps = {}
                added_documents[digest] = self._insert(document_number, digest, sbom)
                if isinstance(sbom, Sbom):
                    self._add_to_bitmaps(document_number, _iter_components_and_markers(sbom), open_bitmaps)
                    self._insert_dependencies(document_number, sbom)
                document_number += 1
            self._write_bitmaps(document_number - 1, open_bitmaps)
            self.added_count += len(added_documents)
        return existing_documents | added_documents

    def find(self, query: PackageQuery) -> PackageMatches:
        """Returns the documents that contain a package within a version range.

        Packages built from a matching source package also match. A plain name can be ruled out only by documents that
        cover all package types.
        """
        affected_matches: dict[int, VersionMatch] = {}
        unknown_matches: dict[int, VersionMatch] = {}
        purl = query.purl
        type_, queried_release = purl.package.type, purl.distro_release
        with self._lock:
            document_count = self._db.execute("SELECT ifnull(max(id), -1) + 1 FROM document").fetchone()[0]
            evaluate = functools.cache(query.evaluate)
            for row, version, is_certain in self._candidates(query):
                result = evaluate(row.type, version)
                in_release = matches_release(row.distro_release, queried_release)
                if result is not InRange.NO and in_release is not False and row.id not in affected_matches:
                    is_affected = result is InRange.YES and is_certain and in_release
                    (affected_matches if is_affected else unknown_matches)[row.id] = VersionMatch(
                        Package(*row[:3]).purl(row.version, row.distro_release), self._load_postings(row.id)
                    )
            coverage_masks = [self._documents_with_marker(kind, COVERED, document_count) for kind in (type_, ALL_TYPES)]
            uncovered_mask = ~(coverage_masks[0] | coverage_masks[1])
            if purl.is_source:
                uncovered_mask |= self._documents_with_marker(type_, _SOURCELESS, document_count)
        affected_mask = _union_postings((match.members for match in affected_matches.values()), document_count)
        unknown_mask = _union_postings((match.members for match in unknown_matches.values()), document_count)
        matches = (*affected_matches.values(), *unknown_matches.values())
        return PackageMatches(affected_mask, unknown_mask & ~affected_mask, uncovered_mask, matches, document_count)

    def _candidates(self, query: PackageQuery) -> Iterator[tuple[_Row, str, bool]]:
        """Yields matching components, each with the version to compare and whether the match is certain."""
        purl = query.purl
        for package in self._find_packages_by_name(purl.package) if query.is_plain else [purl.package]:
            any_namespace = package.matches_any_distribution and not query.is_plain
            for row in self._query_components(package, "package", any_namespace=any_namespace):
                if not purl.is_source or row.source == NO_SOURCE:
                    is_certain = not purl.is_source and bool(package.namespace or not purl.package.namespace)
                    yield row, row.version, is_certain
            for row in self._query_components(package, "source", any_namespace=any_namespace):
                yield row, row.source_version, True
        for alternative in purl.alternatives:
            for row in self._query_components(alternative, "package"):
                yield row, row.version, False

    def _find_packages_by_name(self, plain: Package) -> list[Package]:
        """Returns the packages of any type that match a plain name and its optional namespace."""
        rows = self._db.execute(
            "SELECT type, namespace, name FROM package WHERE name = ? COLLATE NOCASE"
            " UNION SELECT type, namespace, name FROM package WHERE name = ? AND type = 'pypi'",
            (plain.name, pypi_name(plain.name)),
        )
        return [
            package
            for package in map(Package._make, rows)
            if plain.namespace in ("", package.namespace.lower()) or not (package.type or package.namespace)
        ]

    def components_after(self, last_id: int) -> tuple[dict[int, SbomComponent], int]:
        """Returns the components and markers with an ID greater than `last_id`, and the current document count."""
        with self._lock:
            document_count = self._db.execute("SELECT ifnull(max(id), -1) + 1 FROM document").fetchone()[0]
            rows = self._db.execute(
                "SELECT component.id, own.type, own.namespace, own.name, version, ifnull(origin.name, ''),"
                " source_version, distro_release, is_inactive, pending_version, architecture"
                " FROM component JOIN package AS own ON own.id = package"
                " LEFT JOIN package AS origin ON origin.id = source WHERE component.id > ?",
                (last_id,),
            ).fetchall()
        return {row[0]: SbomComponent(Package(*row[1:4]), *row[4:]) for row in rows}, document_count

    def postings(self, components: Sequence[int], segments: range) -> Iterator[list[tuple[int, int, bytes]]]:
        """Yields batches of (component ID, segment, encoded members). The lock is released between batches."""
        for start in range(0, len(components), MAX_QUERY_VALUES):
            chunk = components[start : start + MAX_QUERY_VALUES]
            with self._lock:
                rows = self._db.execute(
                    "SELECT component, segment, members FROM posting WHERE segment >= ? AND segment < ?"  # noqa: S608 placeholders only
                    f" AND component IN ({','.join('?' * len(chunk))})",
                    (segments.start, segments.stop, *chunk),
                ).fetchall()
            yield rows

    def read_dependencies(self, document: int) -> list[tuple[int, int]]:
        """Returns a document's `Sbom.dependents` as (library, dependent) pairs of component IDs."""
        with self._lock:
            query = "SELECT component, dependent FROM dependency WHERE document = ?"
            return self._db.execute(query, (document,)).fetchall()

    def packages_after(self, last_id: int) -> list[tuple[int, Package]]:
        """Returns (ID, package) for the packages with an ID greater than `last_id`, in order. IDs start at 1."""
        with self._lock:
            query = "SELECT * FROM package WHERE id > ? AND name != '' ORDER BY id"
            return [(row[0], Package(*row[1:])) for row in self._db.execute(query, (last_id,))]

    def has_any(self, packages: Iterable[int], documents: npt.NDArray[np.int32]) -> bool:
        """Returns whether any of the given documents contains any of the given package IDs."""
        document_mask = np.bincount(documents, minlength=documents.max(initial=0) + SEGMENT_SIZE) > 0
        query = "SELECT segment, members FROM component JOIN posting ON component = id WHERE package = ?"
        for package in packages:
            with self._lock:
                rows = self._db.execute(query, (package,)).fetchall()
            for segment, members in rows:
                segment_mask = document_mask[segment * SEGMENT_SIZE :][:SEGMENT_SIZE]
                if segment_mask.any() and (segment_mask & _decode_segment(members)).any():
                    return True
        return False

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Holds the lock for a transaction, which commits on exit and rolls back on an exception."""
        with self._lock:
            try:
                with self._db:
                    yield
            except BaseException:
                # The caches may hold the IDs of rows that were rolled back.
                self._package_ids.clear()
                self._component_ids.clear()
                raise

    def _open(self) -> sqlite3.Connection:
        """Opens the database, recreating it if it is unreadable or has a different schema version.

        Falls back to an in-memory database until the next restart if the disk is not writable.
        """
        if disk_unwritable_reason(self._path.parent):
            return self._create(":memory:")
        with suppress(sqlite3.DatabaseError), close_on_error(self._connect(self._path)) as db:
            if db.execute("PRAGMA user_version").fetchone()[0] == SCHEMA_VERSION:
                db.execute("SELECT count(*) FROM package").fetchone()
                return db
            db.close()
        with suppress(OSError, sqlite3.OperationalError):
            for suffix in ("", "-wal", "-shm"):
                self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)
            return self._create(self._path)
        return self._create(":memory:")

    def _create(self, database: Path | str) -> sqlite3.Connection:
        with close_on_error(self._connect(database)) as db:
            db.executescript(f"{_SCHEMA_SQL} PRAGMA user_version = {SCHEMA_VERSION};")
        return db

    def _connect(self, database: Path | str) -> sqlite3.Connection:
        with close_on_error(sqlite3.connect(database, check_same_thread=False)) as db:
            # After a power failure, a cache may lose its last batch, but it must not be corrupt.
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("PRAGMA synchronous = NORMAL")
            db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        return db

    def _size_bytes(self) -> int:
        pages: int = self._db.execute("PRAGMA page_count").fetchone()[0]
        size: int = self._db.execute("PRAGMA page_size").fetchone()[0]
        return pages * size

    def _insert(self, document_number: int, digest: str, sbom: Sbom | str) -> IndexedSbom:
        document = (
            IndexedSbom(document_number, "", sbom.component_count, sbom.unidentified_count)
            if isinstance(sbom, Sbom)
            else IndexedSbom(document_number, sbom, 0, 0)
        )
        self._db.execute("INSERT INTO document VALUES (?, ?, ?, ?, ?)", (document_number, digest, *document[1:]))
        return document

    def _insert_dependencies(self, document_number: int, sbom: Sbom) -> None:
        rows = [
            (document_number, self._get_component_id(library), self._get_component_id(dependent))
            for library, dependents in sbom.dependents.items()
            for dependent in dependents
        ]
        self._db.executemany("INSERT INTO dependency VALUES (?, ?, ?)", rows)

    def _add_to_bitmaps(
        self, document_number: int, components: Iterable[SbomComponent], open_bitmaps: dict[int, bytearray]
    ) -> None:
        """Sets a document's bit in the open segment bitmap of each of its components."""
        segment, index_in_segment = divmod(document_number, SEGMENT_SIZE)
        byte, bit = index_in_segment >> 3, 1 << (index_in_segment & 7)
        for component in components:
            component_id = self._get_component_id(component)
            bits = open_bitmaps.get(component_id)
            if bits is None:
                bits = open_bitmaps[component_id] = self._load_bitmap(component_id, segment)
            bits[byte] |= bit

    def _get_component_id(self, component: SbomComponent) -> int:
        package = self._package_id(component.package)
        source = self._package_id(component.package._replace(name=component.source)) if component.source else NO_SOURCE
        key = (
            package,
            component.version,
            source,
            component.source_version,
            component.distro_release,
            component.is_inactive,
            component.pending_version,
            component.architecture,
        )
        id_ = self._component_ids.get(key)
        if id_ is None:
            id_ = self._component_ids[key] = self._get_or_insert(
                "component (package, version, source, source_version, distro_release, is_inactive, pending_version,"
                " architecture)",
                "package = ? AND version = ? AND source = ? AND source_version = ? AND distro_release = ?"
                " AND is_inactive = ? AND pending_version = ? AND architecture = ?",
                key,
            )
        return id_

    def _package_id(self, package: Package) -> int:
        id_ = self._package_ids.get(package)
        if id_ is None:
            id_ = self._package_ids[package] = self._get_or_insert(
                "package (type, namespace, name)", "type = ? AND namespace = ? AND name = ?", package
            )
        return id_

    def _query_components(self, package: Package, column: str, *, any_namespace: bool = False) -> list[_Row]:
        """Returns a package's components or, if `column` is "source", the components built from the package."""
        condition = "" if any_namespace else " AND named.namespace = ?"
        rows = self._db.execute(
            "SELECT own.type, own.namespace, own.name, version, component.id, source,"  # noqa: S608 constants
            " source_version, distro_release"
            f" FROM package AS named JOIN component ON {column} = named.id JOIN package AS own ON own.id = package"
            f" WHERE named.name = ? AND named.type = ?{condition}",
            (package.name, package.type, package.namespace)[: 2 + bool(condition)],
        )
        return [_Row(*row) for row in rows]

    def _get_or_insert(self, table: str, condition: str, values: Sequence[object]) -> int:
        """Returns a row's ID, inserting the row if necessary. `table` and `condition` must be trusted SQL."""
        name = table.partition(" ")[0]
        row = self._db.execute(f"SELECT id FROM {name} WHERE {condition}", values).fetchone()  # noqa: S608
        if row is not None:
            return int(row[0])
        placeholders = ", ".join("?" * len(values))
        cursor = self._db.execute(f"INSERT INTO {table} VALUES ({placeholders})", values)  # noqa: S608
        return int(cursor.lastrowid or 0)

    def _load_bitmap(self, component: int, segment: int) -> bytearray:
        stored_row = self._db.execute(
            "SELECT members FROM posting WHERE component = ? AND segment = ?", (component, segment)
        ).fetchone()
        if stored_row is None:
            return bytearray(BITMAP_BYTES)
        return bytearray(np.packbits(_decode_segment(stored_row[0]), bitorder="little").tobytes())

    def _write_bitmaps(self, last: int, open_bitmaps: Mapping[int, bytearray]) -> None:
        """Writes the bitmaps of the segment that contains the document `last`."""
        segment = last // SEGMENT_SIZE
        self._db.executemany(
            "INSERT OR REPLACE INTO posting VALUES (?, ?, ?)",
            ((component, segment, _encode_segment(bits)) for component, bits in open_bitmaps.items()),
        )

    def _load_postings(self, component: int) -> dict[int, bytes]:
        """Returns a component's encoded posting list, keyed by segment."""
        rows = self._db.execute("SELECT segment, members FROM posting WHERE component = ?", (component,))
        return dict(rows.fetchall())

    def _documents_with_marker(self, type_: str, marker: str, document_count: int) -> BoolMask:
        """Returns a mask of the documents that have `marker` for a package type."""
        rows = self._query_components(Package(type_, "", ""), "package")
        return _union_postings((self._load_postings(row.id) for row in rows if row.version == marker), document_count)


def _iter_components_and_markers(sbom: Sbom) -> Iterator[SbomComponent]:
    """Yields an SBOM's components, followed by its coverage markers."""
    yield from sbom.components
    yield from sbom.incomplete
    for type_ in sbom.covers:
        yield SbomComponent(Package(type_, "", ""), COVERED)
    for type_ in sbom.without_sources:
        yield SbomComponent(Package(type_, "", ""), _SOURCELESS)


def _decode_segment(members: bytes) -> BoolMask:
    """Decodes a stored segment into a boolean mask."""
    if len(members) == BITMAP_BYTES:
        return np.unpackbits(np.frombuffer(members, np.uint8), bitorder="little").view(np.bool_)
    bits = np.zeros(SEGMENT_SIZE, np.bool_)
    bits[np.frombuffer(members, np.uint16)] = True
    return bits


def _union_postings(posting_lists: Iterable[Mapping[int, bytes]], document_count: int) -> BoolMask:
    """Returns the union of posting lists as a mask over `document_count` documents."""
    mask = np.zeros(document_count + SEGMENT_SIZE, np.bool_)
    for members in posting_lists:
        for segment, encoded_segment in members.items():
            offset = segment * SEGMENT_SIZE
            if len(encoded_segment) == BITMAP_BYTES:
                mask[offset : offset + SEGMENT_SIZE] |= _decode_segment(encoded_segment)
            else:
                mask[offset + np.frombuffer(encoded_segment, np.uint16).astype(np.int64)] = True
    return mask[:document_count]


def _encode_segment(bits: bytearray) -> bytes:
    """Encodes a segment as a list of offsets if it is sparse, and as a bitmap otherwise."""
    if int.from_bytes(bits, "little").bit_count() > MAX_LIST_MEMBERS:
        return bytes(bits)
    members = np.flatnonzero(np.unpackbits(np.frombuffer(bits, np.uint8), bitorder="little"))
    return members.astype(np.uint16).tobytes()
