"""Limits how many bytes each node may add to the event log (docs/reference/twins.md).

Each account is a single timestamp, `paid_until_ms`, as in the generic cell rate algorithm (GCRA). Sending data advances
the timestamp by size / rate. Invariant: a node may only send while the timestamp is at most one burst ahead of the
current time.

A timestamp in the past represents credit, which is forfeited whenever the node's backlog is empty. Credit earned during
an outage therefore covers the backlog from that outage, and reconnecting does not reset the budget.

For example, at 1 KiB/s with a 1 MiB burst, a node that was offline for an hour may replay 3,600 KiB plus the burst.
After that, it is limited to 1 KiB/s.
"""

import time
from dataclasses import dataclass

from controller.fleet.state_view import StateView, get_effective_ms
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, INVENTORY, LOCAL_EVENT, LOCAL_REPORT
from federation.events.identifiers import Aspect, Key

#: The replicated aspects that reports write.
REPORTED_ASPECTS: tuple[Aspect, ...] = (ACTUAL_STATE, INVENTORY, LOCAL_EVENT)

#: Maximum report credit. Covers an agent's largest backlog: 4,096 reports of the maximum size.
MAX_REPORT_CREDIT_BYTES = 1024**3

#: Maximum upload credit. Covers an agent's 64 MiB of blobs plus the per-chunk overhead.
MAX_UPLOAD_CREDIT_BYTES = 80 * 1024**2

#: A single report or chunk cannot overdraw an account by this much. A larger debt was caused by clock skew.
MAX_OVERDRAFT_BYTES = 1024**2

#: Fixed overhead charged per report, for the event's other fields and its index entries.
REPORT_COST_BYTES = 512

#: Fixed overhead charged per chunk or handshake, for a disk block or the certificate and key events.
UPLOAD_COST_BYTES = 4096


@dataclass(slots=True)
class BudgetAccount:
    """A snapshot of a node's budget at `now_ms`. Times are milliseconds since the epoch."""

    bytes_per_ms: float
    burst_bytes: float
    now_ms: int
    paid_until_ms: float

    @property
    def wait_s(self) -> float:
        """Seconds until the node may send more data, or 0 if it may send now."""
        ahead_ms = self.paid_until_ms - self.now_ms - self.burst_bytes / self.bytes_per_ms
        return max(0.0, ahead_ms / 1000)

    def charge(self, size_bytes: int) -> None:
        """Deducts bytes from the budget, even if that overdraws it."""
        self.paid_until_ms += size_bytes / self.bytes_per_ms


class NodeBudgets:
    """Manages each node's report account and upload account.

    The report account is stored in the report events, so it survives failovers and node moves. The upload account
    (blobs, handshakes and attestation statements) is kept in memory, because it is charged before any event exists.
    """

    def __init__(self, replica: Replica) -> None:
        agents = replica.config.agents
        self._replica = replica
        self._bytes_per_ms = agents.budget_kib_per_s * 1024 / 1000
        self._burst_bytes = agents.budget_burst_mib * 1024**2
        #: One entry per authenticated node.
        self._uploads_paid_ms: dict[str, float] = {}

    def report_account(self, state_view: StateView, domain: str, node: str, now_ms: int) -> BudgetAccount:
        """Returns the rate limiter state for a node's reports as of `now_ms` (Unix time).

        The caller must store the updated `paid_until_ms` with every report that it writes.
        """
        paid_ms = self._read_paid_until_ms(state_view, domain, node, now_ms)
        return self._build_account(node, paid_ms, MAX_REPORT_CREDIT_BYTES, now_ms)

    def upload_wait_s(self, domain: str, node: str) -> float:
        """Returns the seconds until a node may upload more data, or 0 if it may upload now."""
        return self._upload_account(domain, node).wait_s

    def charge_upload(self, domain: str, node: str, size_bytes: int) -> None:
        """Charges an upload to a node's budget."""
        account = self._upload_account(domain, node)
        account.charge(size_bytes + UPLOAD_COST_BYTES)
        self._uploads_paid_ms[node] = account.paid_until_ms

    def _upload_account(self, domain: str, node: str) -> BudgetAccount:
        """Returns the rate limiter state for a node's uploads."""
        now_ms, paid_ms = wall_clock_ms(), self._uploads_paid_ms.get(node)
        if paid_ms is None or paid_ms > self._max_paid_until_ms(now_ms):
            paid_ms = min(now_ms, self._read_paid_until_ms(self._replica.state, domain, node, now_ms))
        return self._build_account(node, paid_ms, MAX_UPLOAD_CREDIT_BYTES, now_ms)

    def _build_account(self, node: str, paid_ms: float, max_credit_bytes: int, now_ms: int) -> BudgetAccount:
        """Builds a node's rate limiter state, capping the credit that the node has accumulated."""
        paid_ms = max(paid_ms, now_ms - max_credit_bytes / self._bytes_per_ms)
        now_s = time.monotonic()
        measurements = self._replica.connectivity.get_measurements(node, now_s)
        if measurements is not None and measurements.in_sync_s is not None:
            paid_ms = max(paid_ms, now_ms - (now_s - measurements.in_sync_s) * 1000)
        return BudgetAccount(self._bytes_per_ms, self._burst_bytes, now_ms, paid_ms)

    def _read_paid_until_ms(self, state_view: StateView, domain: str, node: str, now_ms: int) -> float:
        """Reads the rate limiter timestamp from the node's latest report, falling back to the node's creation time."""
        times: list[int] = []
        for aspect in (*REPORTED_ASPECTS, LOCAL_REPORT, EXISTENCE):
            key = Key(domain, f"nodes/{node}", aspect)
            write = state_view.winner(key)
            if write is not None and (aspect != EXISTENCE or not times):
                times.append(write.event().report_paid_until_ms or get_effective_ms(state_view, key, write))
        return max((time_ms for time_ms in times if time_ms <= self._max_paid_until_ms(now_ms)), default=now_ms)

    def _max_paid_until_ms(self, now_ms: int) -> float:
        """Returns the latest plausible rate limiter timestamp. Later values are the result of clock skew."""
        return now_ms + (self._burst_bytes + MAX_OVERDRAFT_BYTES) / self._bytes_per_ms
