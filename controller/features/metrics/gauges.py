"""Samples a replica's gauge metrics periodically.

Sampling runs on the event loop. Exporters run in their own threads, and access only the samples, never the replica's
state.
"""

import asyncio
import contextlib
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from functools import cache
from pathlib import Path

from google.protobuf.descriptor import EnumDescriptor

from controller.errors.exceptions import JournalClosed
from controller.eventlog.disk import get_disk_space
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.domain_summaries import ScopeSums
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.links import Links
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from controller.telemetry.loop_monitor import LOOP_MONITOR
from federation.sync.phases import SyncPhase
from souverix.formatting import enum_name
from souverix.telemetry.port import Reading
from souverix.v1.connectivity_pb2 import ConnectivityMode
from souverix.v1.drift_pb2 import DriftState
from souverix.v1.node_pb2 import RuntimeHealth

_log = logging.getLogger(__name__)

#: Seconds until the first sample, so that the replica can start first.
FIRST_SAMPLE_DELAY_S = 0.1

#: Maximum seconds between samples of the gauges. Keeps scraped values fresh even with a longer export interval.
MAX_POLL_INTERVAL_S = 5.0

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class GaugeCollector:
    """Collects all gauges of a replica. Values are updated only while `run` is active."""

    def __init__(
        self, replica: Replica, links: Links, node_links: Sized, readers: Sequence[Callable[[], Iterable[GaugeValue]]]
    ) -> None:
        """Registers the gauges. `readers` are callbacks that return the gauge values of other features."""
        self._readers = readers
        self._replica = replica
        self._links = links
        self._node_links = node_links
        self._readings: dict[str, list[Reading]] = {}
        for metric in catalogue.METRICS:
            if metric.kind == "gauge":
                replica.telemetry.gauge(metric, self._create_callback(metric.name))

    def _create_callback(self, name: str) -> Callable[[], Iterable[Reading]]:
        return lambda: self._readings.get(name, ())

    async def run(self) -> None:
        """Samples the gauges until cancelled."""
        interval_s = min(self._replica.config.telemetry.interval_s, MAX_POLL_INTERVAL_S)
        await asyncio.sleep(FIRST_SAMPLE_DELAY_S)
        while True:
            readings: defaultdict[str, list[Reading]] = defaultdict(list)
            try:
                node_gauges = await self._read_node_gauges()
                for metric, value, *attributes in (*self._read_all(), *node_gauges):
                    readings[metric.name].append((value, *attributes))
            except Exception:  # noqa: BLE001 no gauge may end the replica
                _log.exception("failed to read gauges")
            self._readings = readings
            await asyncio.sleep(interval_s)

    def _read_all(self) -> Iterator[GaugeValue]:
        state = self._replica.state
        retired_domains = state.authority.retired
        yield catalogue.LOG_COMMITS, state.next_offset
        yield catalogue.LOG_AGE, self._replica.freshness.age_s
        yield catalogue.STREAMS, len(state.streams)
        yield catalogue.NODE_LINKS, len(self._node_links)
        yield catalogue.NODES_PENDING, self._replica.nodes.freshness().pending
        yield (catalogue.CONFLICTS_OPEN, sum(key.domain not in retired_domains for key in state.conflicts.open_keys))
        if (lag_s := LOOP_MONITOR.max_lag_s) is not None:
            yield catalogue.LOOP_LAG, lag_s
        yield catalogue.MEMORY, _resident_bytes()
        yield from self._journal_gauges()
        yield from self._storage_gauges()
        yield from self._iter_peer_gauges()
        for read in self._readers:
            yield from read()

    def _journal_gauges(self) -> Iterator[GaugeValue]:
        try:
            journal = self._replica.journal()
            queue_depth, token = journal.queue_length, journal.fencing_token
        except JournalClosed:
            queue_depth, token = 0, 0
        yield catalogue.QUEUE_DEPTH, queue_depth
        yield catalogue.FENCING_TOKEN, token
        yield catalogue.LEADERSHIP, int(self._replica.is_leader)

    def _storage_gauges(self) -> Iterator[GaugeValue]:
        with contextlib.suppress(OSError):
            disk = get_disk_space(self._replica.config.controller.data_dir)
            yield catalogue.DISK_FREE, 0 if disk.unwritable_reason() else disk.free_bytes
        storage = self._replica.log_storage
        if storage is not None:
            if (store := storage.store) is not None:
                yield catalogue.LOG_STORE_SIZE, store.file_bytes - store.free_bytes, "used"
                yield catalogue.LOG_STORE_SIZE, store.free_bytes, "free"
            unarchived_commits = self._replica.state.next_offset - storage.archived_to
            yield catalogue.LOG_ARCHIVE_SIZE, storage.archive_bytes
            yield catalogue.LOG_UNARCHIVED, max(0, unarchived_commits)

    def _iter_peer_gauges(self) -> Iterator[GaugeValue]:
        freshness, tree = get_current_freshness(self._replica), self._replica.state.authority
        for peer in self._links.peers():
            yield catalogue.SYNC_SESSIONS, int(peer.phase is SyncPhase.SYNCING), peer.controller
            if peer.next_sync_ms is not None:
                next_in_s = max(0, peer.next_sync_ms - wall_clock_ms()) / 1000
                yield catalogue.SYNC_NEXT, next_in_s, peer.controller
            elif peer.phase is SyncPhase.CLOSED and freshness.is_air_gapped(
                tree.find_domain_served_by(peer.controller) or ""
            ):
                yield catalogue.SYNC_AIR_GAPPED, 1, peer.controller
            verification = self._links.verifier.describe(peer.controller, lambda _: True)
            if verification and (verification.mismatch or verification.HasField("verify_time")):
                domains = verification.mismatched_domains
                yield catalogue.SYNC_MISMATCHED_DOMAINS, len(domains), peer.controller
            if peer.debt is not None:
                yield catalogue.SYNC_DEBT, peer.debt.behind_ms / 1000, peer.controller
                for kind, count in peer.debt.by_kind.items():
                    yield catalogue.SYNC_BACKLOG, count, peer.controller, kind

    async def _read_node_gauges(self) -> list[GaugeValue]:
        """Returns the node counts of all domains from the read model's totals, without scanning the nodes."""
        freshness = get_current_freshness(self._replica)
        return [
            gauge
            async for domain in iter_in_slices(list(self._replica.state.authority.records))
            for gauge in self._iter_node_gauges(domain, freshness)
        ]

    def _iter_node_gauges(self, domain: str, freshness: Freshness) -> Iterator[GaugeValue]:
        scope = ScopeSums(self._replica.nodes.columns, [domain], freshness)
        if not scope.sums.nodes:
            return
        modes = scope.modes
        modes[ConnectivityMode.CONNECTIVITY_MODE_UNSPECIFIED] -= scope.unknown_nodes
        yield catalogue.NODE_MODES, scope.unknown_nodes, domain, "unknown"
        for metric, enum, counts in (
            (catalogue.NODE_MODES, ConnectivityMode.DESCRIPTOR, modes),
            (catalogue.NODE_HEALTH, RuntimeHealth.DESCRIPTOR, scope.count_by_status("health")),
            (catalogue.NODE_DRIFT, DriftState.DESCRIPTOR, scope.count_by_status("drift_state")),
        ):
            for number, count in enumerate(counts):
                yield metric, count, domain, _format_label(enum, number)


@cache
def _format_label(enum: EnumDescriptor, number: int) -> str:
    return (enum_name(enum, number) or "unspecified").lower()


def _resident_bytes() -> int:
    """Returns the resident memory in bytes, or 0 if the system does not provide it."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * _PAGE_BYTES
    except OSError:
        return 0
