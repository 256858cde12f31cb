"""Records the open vulnerability items and the complete feeds in the log, for other replicas and for a restore.

Backups contain no feeds, and a new replica has not seen which nodes were affected earlier. Without a record, both would
take an item's absence for a fix. The records are in the local lane, so they never leave the controller.

A record lists only the nodes whose exposure has become unknown, so it does not change with every node that is fixed. A
replica finds the affected nodes itself. If it cannot, it treats every node of the domain as previously affected.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.advisories.feeds.statuses import STATUS_COLLECTION, read_status
from controller.features.advisories.fixes.selection import (
    AffectedNodes,
    OverflowSummary,
    RecordChanges,
    RecordedItem,
    VulnerabilitySelection,
    item_subject,
    order_by_severity,
)
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.readmodel.ids import IdIndex
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import ADVISORY_STATUS
from federation.writes.proposal import Proposal
from souverix.internal.v1.feeds_pb2 import AdvisoryStatus, OpenVulnerability

#: These limits keep a record within the size of an event. The number of items exceeds what a domain shows.
MAX_RECORDED_ITEMS: Final = 48
MAX_RECORDED_NODES: Final = 32
MAX_RECORDED_PACKAGES: Final = 4

#: Keyed by the domain that a record describes.
Records = Mapping[str, AdvisoryStatus]


class RecordSnapshot(NamedTuple):
    """The log's records, and what other replicas or an earlier process have changed in them."""

    records: Records
    changes: RecordChanges
    has_foreign_writes: bool

    def find_lost_overflow(self, complete_feeds: set[str]) -> dict[str, OverflowSummary]:
        """Returns the recorded overflow summaries by domain if a feed has been lost, and otherwise none."""
        if all(complete_feeds.issuperset(record.feeds) for record in self.records.values()):
            return {}
        return {
            domain: OverflowSummary(record.overflow_count, _parse_level(record.overflow_severity))
            for domain, record in self.records.items()
            if record.overflow_count
        }


class ItemRecords(Reconciler[str]):
    """Reads the records on every replica, and writes them on the leader.

    Invariant: a record is replaced only by a result that has taken it into account.
    """

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        #: The records that the latest result is based on, and those that describe it.
        self._basis: Records = {}
        self._wanted: Records = {}
        #: This replica's writes that are not part of `_basis` yet.
        self._written: dict[str, AdvisoryStatus] = {}

    @property
    def exist(self) -> bool:
        """Whether the log has any record."""
        return any(self.state.iter_subjects(self._home_domain, STATUS_COLLECTION))

    def read_snapshot(self, ids: IdIndex) -> RecordSnapshot:
        """Returns the current records, with their changes since the snapshot that was last passed to `set_result`."""
        subjects = self.state.iter_subjects(self._home_domain, STATUS_COLLECTION)
        domains = (subject.partition("/")[2] for subject in subjects)
        records, changes = {domain: read_status(self.replica, domain) for domain in domains}, RecordChanges([], set())
        foreign = {name: record for name, record in records.items() if not self._is_accounted_for(name, record)}
        for domain, record in foreign.items():
            old_items = self._basis.get(domain, AdvisoryStatus()).items
            changes.updated.extend(_decode(domain, item, ids) for item in record.items if item not in old_items)
            if len(record.items) < MAX_RECORDED_ITEMS:
                changes.closed.update(_list_keys(domain, old_items) - _list_keys(domain, record.items))
        return RecordSnapshot(records, changes, bool(foreign))

    def set_result(self, basis: RecordSnapshot, records: Records, feeds: Iterable[str]) -> None:
        """Schedules the writes for a result that has applied the changes in `basis`. `feeds` are the complete feeds."""
        self._basis = basis.records
        self._written = {name: record for name, record in self._written.items() if record != self._basis.get(name)}
        self._wanted = {
            name: records.get(name, AdvisoryStatus()) for name in (*records, *self._basis, self._home_domain)
        }
        self._wanted[self._home_domain].feeds[:] = sorted({*feeds, *read_status(self.replica, self._home_domain).feeds})
        self.enqueue_initial()

    def enqueue_initial(self) -> None:
        """Enqueues the domains whose record is out of date."""
        self.queue.add_all(filter(self._needs_write, self._wanted))

    async def reconcile(self, key: str) -> ReconcileResult:
        """Writes the record of the domain `key`."""

        def write(proposal: Proposal) -> None:
            if self._needs_write(key):
                self._written[key] = record = self._wanted[key]
                subject = f"{STATUS_COLLECTION}/{key}"
                proposal.write(self._home_domain, subject, ADVISORY_STATUS, record, principal=self.principal)

        return write if self._needs_write(key) else None

    @property
    def _home_domain(self) -> str:
        return self.replica.config.controller.domain

    def _is_accounted_for(self, domain: str, record: AdvisoryStatus) -> bool:
        return record in (self._basis.get(domain, AdvisoryStatus()), self._written.get(domain))

    def _needs_write(self, domain: str) -> bool:
        record = read_status(self.replica, domain)
        return record != self._wanted.get(domain, record) and self._is_accounted_for(domain, record)


def build_records(selection: VulnerabilitySelection, ids: npt.NDArray[np.bytes_]) -> dict[str, AdvisoryStatus]:
    """Builds each domain's record. `ids` are the node IDs by row. Blocks."""
    records = defaultdict[str, AdvisoryStatus](AdvisoryStatus)
    for domain, (count, level) in selection.overflow.items():
        records[domain] = AdvisoryStatus(overflow_count=count, overflow_severity=level.name)
    for item, unknown_rows in sorted(selection.iter_with_unknown_rows(), key=lambda pair: order_by_severity(pair[0])):
        if len(records[item.domain].items) == MAX_RECORDED_ITEMS:
            continue
        has_unlisted_nodes = len(unknown_rows) > MAX_RECORDED_NODES
        message = records[item.domain].items.add(
            vulnerability=item.vulnerability,
            component=item.component,
            severity=item.severity.level.name,
            score=item.severity.score,
            has_affected_nodes=item.is_known,
            unknown_nodes=() if has_unlisted_nodes else sorted(ids[unknown_rows].astype(str).tolist()),
            has_unlisted_nodes=has_unlisted_nodes,
        )
        one_version_each = {entry.package: (entry, fix) for entry, fix in sorted(item.packages)}
        for entry, fixed_version in list(one_version_each.values())[:MAX_RECORDED_PACKAGES]:
            message.packages.add(
                **entry.package._asdict(),
                version=entry.version,
                source=entry.source,
                source_version=entry.source_version,
                distro_release=entry.distro_release,
                architecture=entry.architecture,
                fixed_version=fixed_version,
            )
    return dict(records)


def _parse_level(name: str) -> SeverityLevel:
    return SeverityLevel.__members__.get(name, SeverityLevel.UNKNOWN)


def _list_keys(domain: str, items: Iterable[OpenVulnerability]) -> set[tuple[str, str]]:
    return {(domain, item_subject(item.vulnerability, item.component)) for item in items}


def _decode(domain: str, item: OpenVulnerability, ids: IdIndex) -> RecordedItem:
    packages = frozenset(
        (
            SbomComponent(
                Package(entry.type, entry.namespace, entry.name),
                entry.version,
                entry.source,
                entry.source_version,
                entry.distro_release,
                architecture=entry.architecture,
            ),
            entry.fixed_version,
        )
        for entry in item.packages
    )
    severity = SeverityRating(_parse_level(item.severity), item.score)
    rows = ids.find_rows(list(item.unknown_nodes)).astype(np.int64)
    nodes = AffectedNodes(
        domain, item.vulnerability, item.component, severity, rows, frozenset(), packages, is_known=False
    )
    return RecordedItem(nodes, item.has_affected_nodes, item.has_unlisted_nodes)
