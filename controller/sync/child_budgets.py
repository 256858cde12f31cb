"""Tracks and persists each child's usage of its sync rate limits (`federation/sync/child_limits.py`).

Usage is saved to a small local file, so that a restart does not reset the limits. The file is not replicated: after a
failover, the new leader resumes from the usage that it recorded when it was last the leader.
"""

import asyncio
import json
import logging
from collections.abc import Mapping
from functools import partial

from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from controller.sync.driver import monotonic_ms, wall_ms
from federation.sync.child_limits import ChildBudget, DataCategory, LimitMeasure, read_child_limit
from souverix.files import write_durably
from souverix.v1 import child_limit_pb2

#: File in the data directory.
FILE_NAME = "child-limits.json"

#: Interval between saves. A crash loses at most this much usage history.
STORE_INTERVAL_S = 10.0

_log = logging.getLogger(__name__)


class ChildBudgets:
    """The rate limit budgets of all children, keyed by controller ID."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._file = replica.config.controller.data_dir / FILE_NAME
        self._budgets: dict[str, ChildBudget] = {}
        self._stored = b""
        self._restore()

    def for_child(self, controller: str) -> ChildBudget:
        """Returns a child's budget, creating it on first use."""
        if controller not in self._budgets:
            self._budgets[controller] = self._create_budget(controller, {}, monotonic_ms())
        return self._budgets[controller]

    async def run(self, journal: Journal) -> None:
        """Saves the usage periodically, and once more when cancelled."""
        try:
            while True:
                await asyncio.sleep(until_next_poll_s(STORE_INTERVAL_S))
                await asyncio.to_thread(self._store, self._encode_usage())
        finally:
            self._store(self._encode_usage())

    def _store(self, encoded_usage: bytes) -> None:
        if encoded_usage == self._stored:
            return
        try:
            write_durably(self._file, b'{"time_ms": %d, "children": %s}' % (wall_ms(), encoded_usage))
            self._stored = encoded_usage
        except OSError as error:
            log_fields = {"path": str(self._file), "error": str(error)}
            _log.warning("failed to persist the quota usage of child controllers", extra=log_fields)

    def _create_budget(self, controller: str, used: Mapping[LimitMeasure, float], since_ms: int) -> ChildBudget:
        return ChildBudget(partial(self._get_limit, controller), used, since_ms)

    def _get_limit(self, controller: str) -> child_limit_pb2.ChildLimit:
        # Look up the limit on every use, because budgets are restored before the log is replayed.
        config, state = self._replica.config, self._replica.state
        child = state.authority.find_domain_served_by(controller) or ""
        return read_child_limit(state, config.controller.domain, child)

    def _encode_usage(self) -> bytes:
        now_ms = monotonic_ms()
        return json.dumps(
            {
                controller: [(*usage.measure, round(usage.used)) for usage in budget.usage(now_ms)]
                for controller, budget in self._budgets.items()
            }
        ).encode()

    def _restore(self) -> None:
        """Loads the usage that the previous process saved, and credits the time that has elapsed since."""
        try:
            stored = json.loads(self._file.read_bytes())
            since_ms = monotonic_ms() - max(0, wall_ms() - stored["time_ms"])
            for controller, entries in stored["children"].items():
                usage = {
                    LimitMeasure(DataCategory(category), in_bytes): float(amount)
                    for category, in_bytes, amount in entries
                }
                self._budgets[controller] = self._create_budget(controller, usage, since_ms)
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            log_fields = {"path": str(self._file), "error": str(error)}
            _log.warning("failed to load the quota usage of child controllers", extra=log_fields)
