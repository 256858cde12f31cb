"""Finds the blobs that a domain's inventories reference, without reading every node.

Nodes that were installed from the same image reference the same package list and SBOM, so they have the same value in
the `blobs_hash` column. Reading one of them gives the references of all. A group never spans domains, so a child cannot
affect another domain by finding a hash collision. Evicted nodes without a row are grouped by the hash in their flags.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np

from controller.fleet.node_flags import BLOBS_HASH_SHIFT, HAD_BLOBS, HAS_BLOBS, list_flagged
from controller.readmodel.columns import READ, NodeColumns
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.node_summary import hash_blob_references
from controller.readmodel.row_groups import Rows, split_rows
from federation.events.aspects import INVENTORY
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1.observation_pb2 import Inventory


class BlobGroup(NamedTuple):
    """Nodes of one domain that reference the same blobs."""

    #: The inventories of one of the nodes. There are several if they were written concurrently.
    inventories: list[Write[Inventory]]
    #: The subjects of all the nodes. They are created on demand.
    subjects: Iterator[str]


def read_inventories(state: FederationState, domain: str, subject: str) -> list[Write[Inventory]]:
    """Returns a node's concurrent inventories, starting with the winner. Does not cache an evicted node."""
    scan, key = StateScan(state), Key(domain, subject, INVENTORY)
    winner = scan.winner(key)
    return sorted(scan.siblings(key), key=lambda write: write is not winner)


def read_shared_inventories(
    state: FederationState, columns: NodeColumns, domain: str, rows: Rows, blobs_hash: int
) -> list[Write[Inventory]]:
    """Returns the inventories of the first node in `rows` that still has `blobs_hash`. Empty if all have changed."""
    for subject in _iter_subjects(columns, rows):
        inventories = read_inventories(state, domain, subject)
        if hash_blob_references([write.body() for write in inventories]) == blobs_hash:
            return inventories
    return []


def iter_blob_groups(
    state: FederationState, nodes: LiveColumns, domain: str, *, include_deleted: bool = False
) -> Iterator[BlobGroup]:
    """Yields groups that cover a domain's nodes with blobs, reading about one node per group.

    The caller may wait between groups. Inventories that arrive meanwhile may be omitted. So may deleted nodes, unless
    `include_deleted` is set.
    """
    subjects, columns = state.table.subjects.get((domain, "nodes")), nodes.columns
    if not subjects:
        return
    rows = np.flatnonzero(columns.in_domains({domain}))
    rows = rows[columns.column("stale", rows) != READ]
    if (unread := nodes.list_unread()) is None:
        rows = rows[:0]
    # No row describes a node that has changed, has moved away, or has not been registered yet.
    ungrouped = set(filter(unread.__contains__, subjects)) if unread else set()
    if len(rows) < len(subjects):
        mask = HAS_BLOBS | HAD_BLOBS if include_deleted else HAS_BLOBS
        flagged = set(list_flagged(state, domain, mask))
        ungrouped |= flagged.difference(columns.subjects(rows))
    hashes = columns.column("blobs_hash", rows)
    for indexes in split_rows(np.arange(len(rows)), hashes):
        if blobs_hash := hashes.item(indexes[0]):
            inventories = read_shared_inventories(state, columns, domain, rows[indexes], blobs_hash)
            yield BlobGroup(inventories, _iter_subjects(columns, rows[indexes]))
    yield from _group_by_flags(state, domain, sorted(ungrouped))


def iter_deleted_nodes(state: FederationState, domain: str) -> Iterator[BlobGroup]:
    """Yields groups of the deleted nodes that `iter_blob_groups` omits. The caller may wait between groups."""
    flagged = list_flagged(state, domain, HAD_BLOBS)
    evicted = (name for name in flagged if state.table.mark(domain, name) is not None)
    yield from _group_by_flags(state, domain, evicted)


def _group_by_flags(state: FederationState, domain: str, subjects: Iterable[str]) -> Iterator[BlobGroup]:
    """Groups nodes by the blob hash in their flags. A node without that hash forms its own group."""

    def get_hash(subject: str) -> int:
        return (state.table.mark(domain, subject) or 0) >> BLOBS_HASH_SHIFT

    subjects_by_hash: dict[int, list[str]] = {}
    for subject in subjects:
        subjects_by_hash.setdefault(get_hash(subject), []).append(subject)
    for blobs_hash, members in subjects_by_hash.items():
        for index, subject in enumerate(members):
            inventories = read_inventories(state, domain, subject)
            # A node that has changed while the caller waited cannot represent the others.
            if blobs_hash and get_hash(subject) == blobs_hash:
                yield BlobGroup(inventories, iter(members[index:]))
                break
            yield BlobGroup(inventories, iter([subject]))


def _iter_subjects(columns: NodeColumns, rows: Rows) -> Iterator[str]:
    """Like `NodeColumns.subjects`, but costs nothing for the rows that the caller does not reach."""
    return (f"nodes/{columns.ids.get_id(row)}" for row in rows)
