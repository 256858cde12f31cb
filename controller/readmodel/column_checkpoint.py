"""Checkpoints the node columns, so that a restart reads arrays instead of nodes.

The store writes the checkpoint in the same transaction as the state. Invariant: at the store's log offset, each node's
stored row is current, or the checkpoint shows that it is not. The checkpoint consists of these named parts:

    head            the format and the log offset
    pending/N       nodes that a commit has modified, and whose rows have not been refreshed
    rows/N/PAGE     a *page*: all rows in a range of `PAGE_ROWS` rows
    rows/N          a *delta*: changed rows from any pages
    stale           rows that need a full read for another reason, such as a revocation

N is a sequence number, and later parts override earlier ones. Nodes report in random order, so a batch appends their
rows as deltas instead of rewriting every page that contains one. For each row in a delta, it also rewrites
`REWRITES_PER_ROW` rows of the oldest pages, and drops the deltas that are older than all pages. Writes are therefore
proportional to the changes, and a restart reads about 1.5 rows per node, however old the store is.

A policy edit can change a million rows within seconds. Such rows are saved over several batches, and need not be listed
as pending, because every row contains a digest of the policies that it was compared with.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError

from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.columns import COMPARED, READ, REFRESHED, NodeColumns
from controller.readmodel.row_blocks import FORMAT_ID, decode_block, encode_block
from controller.readmodel.store.column_parts import ColumnChanges
from souverix.internal.v1 import snapshot_pb2

_log = logging.getLogger(__name__)

#: Rows per page, and maximum rows per delta. A page takes 2.5 MB before compression.
PAGE_ROWS = 8_192

#: Page rows to rewrite for each row in a delta. A higher number writes more, and leaves fewer deltas to load.
REWRITES_PER_ROW = 2

#: A smaller delta counts as this many rows, because it takes as long to load.
MIN_DELTA_ROWS = 256

#: Maximum number of rows per batch that have only a new drift comparison. The event loop copies 5 MB for these.
MAX_COMPARED_ROWS = 16_384

#: A batch checks this many more stored pending nodes than it adds, so that a long backlog is not rewritten every time.
PENDING_CHECKS = 8_192

#: The pending change of a node that needs a full read.
FULL_READ: Final = ~NodeChange.NOTHING


@dataclass
class Manifest:
    """Lists the stored parts, oldest first."""

    head: snapshot_pb2.ColumnsHead = field(default_factory=snapshot_pb2.ColumnsHead)
    #: Part names by page number.
    pages: dict[int, str] = field(default_factory=dict)
    deltas: deque[str] = field(default_factory=deque)
    #: The name and the subjects of each list of pending nodes.
    pending: deque[tuple[str, list[str]]] = field(default_factory=deque)
    #: A bitmap of the rows that need a full read.
    stale: bytes = b""


class SavedColumns(NamedTuple):
    """The contents of a checkpoint."""

    columns: NodeColumns
    #: The kind of change by subject, for the nodes whose rows do not reflect a commit.
    pending: dict[str, NodeChange]
    manifest: Manifest


def load_checkpoint(parts: Iterator[tuple[str, bytes]]) -> SavedColumns | None:
    """Loads a checkpoint from its (name, data) pairs, sorted by name. Too slow for the event loop.

    Returns None if there is no checkpoint that this version can read. Propagates `CorruptStore` from `parts`.
    """
    try:
        head = snapshot_pb2.ColumnsHead.FromString(next(parts, ("", b""))[1])
        return _load_parts(head, parts) if head.format == FORMAT_ID else None
    except (DecodeError, LookupError, TypeError, ValueError) as error:
        _log.warning("cached node summaries are outdated; recomputing them", extra={"error": repr(error)})
        return None


def _load_parts(head: snapshot_pb2.ColumnsHead, parts: Iterable[tuple[str, bytes]]) -> SavedColumns:
    columns, pending, manifest = saved = SavedColumns(NodeColumns(), {}, Manifest(head))

    def read_blocks() -> Iterator[bytes]:
        for name, data in parts:
            match name.split("/"):
                case ["pending", _]:
                    nodes = snapshot_pb2.PendingNodes.FromString(data)
                    subjects = list(nodes.subjects)
                    pending.update(zip(subjects, map(NodeChange, nodes.changes), strict=True))
                    manifest.pending.append((name, subjects))
                case ["rows", _, page]:
                    manifest.pages[int(page)] = name
                    yield data
                case ["rows", _]:
                    manifest.deltas.append(name)
                    yield data
                case ["stale"]:
                    manifest.stale = data

    columns.load(head.row_count, map(decode_block, read_blocks()))
    columns.mark_for_read(np.flatnonzero(np.unpackbits(np.frombuffer(manifest.stale, np.uint8))))
    return saved


class CheckpointWriter:
    """Produces the changes that bring a stored checkpoint up to date.

    Args:
        columns: The node table to save.
        get_pending_change: Returns the change that a node's row does not reflect yet, or None.
        manifest: The checkpoint that `columns` was loaded from. If None, the first batch replaces all stored parts.
    """

    def __init__(
        self,
        columns: NodeColumns,
        get_pending_change: Callable[[str], NodeChange | None],
        manifest: Manifest | None = None,
    ) -> None:
        self._columns = columns
        self._get_pending_change = get_pending_change
        self._manifest = manifest or Manifest()
        self._modified_subjects: set[str] = set()

    @property
    def has_pending_nodes(self) -> bool:
        """Whether a restart from the stored checkpoint would have to read nodes."""
        manifest = self._manifest
        return bool(manifest.pending or manifest.stale or manifest.head.has_unread_nodes)

    def record_modified(self, subjects: Iterable[str]) -> None:
        """Records nodes that have become pending. The next batch lists those that still are."""
        self._modified_subjects.update(subjects)

    def collect_changes(self, next_offset: int, *, has_unread_nodes: bool) -> ColumnChanges:
        """Copies the changes since the last call. Call it between commits, and store every result, in order.

        Args:
            next_offset: The log offset after the last applied commit.
            has_unread_nodes: Whether nodes may exist that have no row and are not pending.
        """
        head = self._manifest.head
        changes = ColumnChanges(replaces_all=not head.format)
        self._collect_rows(changes)
        self._collect_pending(changes)
        stale = np.packbits(self._columns.column("stale") == READ).tobytes().rstrip(b"\0")
        if stale != self._manifest.stale:
            self._manifest.stale = stale
            changes.encode["stale"] = lambda: stale
        head.format, head.next_offset = FORMAT_ID, next_offset
        head.row_count, head.has_unread_nodes = len(self._columns), has_unread_nodes
        changes.encode["head"] = partial(bytes, head.SerializeToString())
        return changes

    def _collect_rows(self, changes: ColumnChanges) -> None:
        manifest, unsaved = self._manifest, self._columns.column("unsaved")
        is_due = unsaved == REFRESHED
        is_due[np.flatnonzero(unsaved == COMPARED)[:MAX_COMPARED_ROWS]] = True
        rows = np.flatnonzero(is_due)
        if not len(rows):
            return
        for page in self._choose_pages(rows):
            if page in manifest.pages:
                changes.dropped.append(manifest.pages.pop(page))
            page_rows = page * PAGE_ROWS + np.arange(self._count_rows(page))
            name = manifest.pages[page] = f"{self._create_name('rows')}/{page}"
            self._save_rows(changes, name, page_rows)
        oldest_page = next(iter(manifest.pages.values()))
        while manifest.deltas and manifest.deltas[0] < oldest_page:
            changes.dropped.append(manifest.deltas.popleft())
        rows = rows[unsaved[rows] != 0]
        for start in range(0, len(rows), PAGE_ROWS):
            manifest.deltas.append(self._create_name("rows"))
            self._save_rows(changes, manifest.deltas[-1], rows[start : start + PAGE_ROWS])
        changes.has_more = bool(unsaved.any())

    def _choose_pages(self, rows: npt.NDArray[np.int64]) -> list[int]:
        """Returns the pages to write: new ones, those for which a delta would cost more, and the oldest ones."""
        head, stored_pages = self._manifest.head, self._manifest.pages
        pages, delta_rows = [], 0
        for page, count in enumerate(np.bincount(rows // PAGE_ROWS).tolist()):
            if page not in stored_pages or count * (1 + REWRITES_PER_ROW) > self._count_rows(page):
                pages.append(page)
            else:
                delta_rows += count
        if delta_rows:
            head.rows_to_rewrite += REWRITES_PER_ROW * max(delta_rows, MIN_DELTA_ROWS)
        for page in [page for page in stored_pages if page not in pages]:
            if head.rows_to_rewrite < self._count_rows(page):
                return pages
            head.rows_to_rewrite -= self._count_rows(page)
            pages.append(page)
        head.rows_to_rewrite = 0
        return pages

    def _count_rows(self, page: int) -> int:
        return min(PAGE_ROWS, len(self._columns) - page * PAGE_ROWS)

    def _save_rows(self, changes: ColumnChanges, name: str, rows: npt.NDArray[np.int64]) -> None:
        changes.encode[name] = partial(encode_block, self._columns.copy_rows(rows))
        self._columns.mark_saved(rows)

    def _collect_pending(self, changes: ColumnChanges) -> None:
        """Replaces the oldest lists of pending nodes. A node that is listed for too long is only refreshed again."""
        subjects, self._modified_subjects = self._modified_subjects, set()
        stored_lists, remaining_checks = self._manifest.pending, len(subjects) + PENDING_CHECKS
        while stored_lists and remaining_checks > 0:
            name, stored_subjects = stored_lists.popleft()
            changes.dropped.append(name)
            subjects.update(stored_subjects)
            remaining_checks -= len(stored_subjects)
        get_change = self._get_pending_change
        pending = {subject: change for subject in subjects if (change := get_change(subject)) is not None}
        pending_subjects = list(pending)
        for start in range(0, len(pending), PENDING_CHECKS):
            name = self._create_name("pending")
            listed_subjects = pending_subjects[start : start + PENDING_CHECKS]
            stored_lists.append((name, listed_subjects))
            changes.encode[name] = partial(_encode_pending, listed_subjects, pending)

    def _create_name(self, kind: str) -> str:
        self._manifest.head.last_sequence += 1
        return f"{kind}/{self._manifest.head.last_sequence:012x}"


def _encode_pending(subjects: list[str], changes: dict[str, NodeChange]) -> bytes:
    subjects = sorted(subjects)
    values = [changes[subject].value for subject in subjects]
    return snapshot_pb2.PendingNodes(subjects=subjects, changes=values).SerializeToString()
