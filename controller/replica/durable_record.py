"""A small record beside the log that survives a fail-over, such as the position of an export."""

from __future__ import annotations

import asyncio
import logging

from controller.eventlog.errors import Fenced, LogRequestRejected, LogUnavailable
from controller.eventlog.port import Leadership, Log
from controller.replica.journal import Journal

_log = logging.getLogger(__name__)


class DurableRecord:
    """One record, for one leadership."""

    def __init__(self, log: Log, journal: Journal, name: str) -> None:
        self._log = log
        self._leadership = Leadership(journal.fencing_token)
        self._name = name
        self._logged_error = ""
        #: What the store is known to have.
        self._stored: bytes | None = None

    async def load(self) -> bytes:
        """Returns the record; empty if there is none. Raises `LogUnavailable`."""
        return await self._log.get_record(self._name)

    async def store(self, record: bytes) -> None:
        """Replaces the record. If the store takes no writes, this is only logged, because alerts about a full disk must
        leave the controller all the same. The next leader then finds the earlier record.
        """
        if record == self._stored:
            return  # etcd would keep each copy until its history is compacted.
        self._stored = None
        try:
            await self._log.put_record(self._leadership, self._name, record)
            self._stored, self._logged_error = record, ""
        except Fenced:
            # The caller runs as part of the leadership, and is about to be cancelled.
            await asyncio.Event().wait()
        except (LogUnavailable, LogRequestRejected) as error:
            if str(error) != self._logged_error:
                self._logged_error = str(error)
                _log.warning(
                    "failed to persist a record for the next leader",
                    extra={"record": self._name, "error": self._logged_error},
                )
