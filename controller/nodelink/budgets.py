"""How many bytes each node may add to the logs (docs/concepts/reports.md, decision 92).

An account is one time: until when the node's steady rate has paid for what it sent. A node may be ahead of the present
by its burst. If it is behind, it has credit, and this lapses whenever nothing waits at the node. So the credit of an
absence pays for the backlog of that absence, and a new link changes nothing.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from controller.fleet.facts import Facts, effective_ms
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, INVENTORY, LOCAL_EVENT
from federation.events.identifiers import Aspect, Key

#: The aspects that reports write.
REPORTED_ASPECTS: tuple[Aspect, ...] = (ACTUAL_STATE, INVENTORY, LOCAL_EVENT)

#: Most credit for reports: the largest backlog of an agent, 4,096 reports of the largest size.
MAX_REPORT_CREDIT_BYTES = 1024**3

#: Most credit for uploads: an agent keeps 64 MiB of blobs, and each chunk costs some more.
MAX_UPLOAD_CREDIT_BYTES = 80 * 1024**2

#: More than one report or chunk can overdraw an account. A larger debt comes from a clock that was ahead.
MAX_OVERDRAFT_BYTES = 1024**2

#: What a report costs beside its bytes: the event's other fields, and its entries in indexes.
REPORT_COST_BYTES = 512

#: What a chunk or a handshake costs beside its bytes: a block of the disk, or the events about certificates and keys.
UPLOAD_COST_BYTES = 4096


@dataclass(slots=True)
class Account:
    """One budget of one node at the time `now_ms`. Times are milliseconds since the epoch."""

    bytes_per_ms: float
    burst_bytes: float
    now_ms: int
    paid_until_ms: float

    @property
    def wait_s(self) -> float:
        """Seconds until the node may send more. 0: it may now."""
        ahead_ms = self.paid_until_ms - self.now_ms - self.burst_bytes / self.bytes_per_ms
        return max(0.0, ahead_ms / 1000)

    def charge(self, size_bytes: int) -> None:
        """Takes bytes from the budget. It may be overdrawn by them."""
        self.paid_until_ms += size_bytes / self.bytes_per_ms


class Budgets:
    """The two accounts of each node.

    That for reports is in their events, so it outlasts a change of leader and a move. That for uploads is in memory,
    because they are paid before any event exists: blobs, handshakes and attestation statements.
    """

    def __init__(self, replica: Replica) -> None:
        agents = replica.config.agents
        self._replica = replica
        self._bytes_per_ms = agents.budget_kib_per_s * 1024 / 1000
        self._burst_bytes = agents.budget_burst_mib * 1024**2
        #: One entry for each node that has proved its identity here.
        self._uploads_paid_ms: dict[str, float] = {}

    def for_reports(self, facts: Facts, domain: str, node: str, now_ms: int) -> Account:
        """Returns the account for a node's reports. Each written report must record its new `paid_until_ms`."""
        paid_ms = self._recorded_ms(facts, domain, node, now_ms)
        return self._account(node, paid_ms, MAX_REPORT_CREDIT_BYTES, now_ms)

    def upload_wait_s(self, domain: str, node: str) -> float:
        """Returns the seconds until a node may upload more. 0: it may now."""
        return self._for_uploads(domain, node).wait_s

    def charge_upload(self, domain: str, node: str, size_bytes: int) -> None:
        """Takes an upload from a node's budget."""
        account = self._for_uploads(domain, node)
        account.charge(size_bytes + UPLOAD_COST_BYTES)
        self._uploads_paid_ms[node] = account.paid_until_ms

    def _for_uploads(self, domain: str, node: str) -> Account:
        now_ms, paid_ms = wall_clock_ms(), self._uploads_paid_ms.get(node)
        if paid_ms is None or paid_ms > self._latest_ms(now_ms):
            paid_ms = min(now_ms, self._recorded_ms(self._replica.state, domain, node, now_ms))
        return self._account(node, paid_ms, MAX_UPLOAD_CREDIT_BYTES, now_ms)

    def _account(self, node: str, paid_ms: float, max_credit_bytes: int, now_ms: int) -> Account:
        paid_ms = max(paid_ms, now_ms - max_credit_bytes / self._bytes_per_ms)
        now_s = time.monotonic()
        measured = self._replica.connectivity.measured(node, now_s)
        if measured is not None and measured.in_sync_s is not None:
            paid_ms = max(paid_ms, now_ms - (now_s - measured.in_sync_s) * 1000)
        return Account(self._bytes_per_ms, self._burst_bytes, now_ms, paid_ms)

    def _recorded_ms(self, facts: Facts, domain: str, node: str, now_ms: int) -> float:
        """Returns until when a node's reports are paid. Without any, its credit begins with its creation."""
        times: list[int] = []
        for aspect in (*REPORTED_ASPECTS, EXISTENCE):
            key = Key(domain, f"nodes/{node}", aspect)
            write = facts.winner(key)
            if write is not None and (aspect != EXISTENCE or not times):
                times.append(write.event().report_paid_until_ms or effective_ms(facts, key, write))
        return max((at for at in times if at <= self._latest_ms(now_ms)), default=now_ms)

    def _latest_ms(self, now_ms: int) -> float:
        return now_ms + (self._burst_bytes + MAX_OVERDRAFT_BYTES) / self._bytes_per_ms
