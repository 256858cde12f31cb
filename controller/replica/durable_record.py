"""A small metadata record, such as an export cursor, that is stored outside the log and survives failover."""

import asyncio
import logging

from google.protobuf.message import DecodeError, Message

from controller.eventlog.errors import Fenced, LogRequestRejected, LogUnavailable
from controller.eventlog.port import Leadership, Log
from controller.replica.journal import Journal

_log = logging.getLogger(__name__)


def parse_record[M: Message](kind: type[M], name: str, record: bytes) -> M:
    """Parses a metadata record, or returns an empty message if another release has stored it in another format.

    Records are stored on a best-effort basis, so their readers can start over. Failing would repeat on every attempt.
    """
    try:
        return kind.FromString(record)
    except DecodeError:
        _log.warning("ignoring a record in an unsupported format; it will be replaced", extra={"record": name})
        return kind()


class DurableRecord:
    """A handle to one metadata record, valid for a single leadership term."""

    def __init__(self, log: Log, journal: Journal, name: str) -> None:
        self._log = log
        self._leadership = Leadership(journal.fencing_token)
        self._name = name
        self._logged_error = ""
        #: The last value that is known to have been stored.
        self._stored: bytes | None = None

    async def load(self) -> bytes:
        """Returns the record, or empty bytes if it does not exist. Raises `LogUnavailable`."""
        return await self._log.get_record(self._name)

    async def store(self, record: bytes) -> None:
        """Replaces the record on a best-effort basis.

        Write failures are only logged, because alerts about a full disk must still be sent. After a failure, the next
        leader reads the previous value.
        """
        if record == self._stored:
            return  # etcd would retain every identical revision until compaction.
        self._stored = None
        try:
            await self._log.put_record(self._leadership, self._name, record)
            self._stored, self._logged_error = record, ""
        except Fenced:
            # The caller is a leader task and is about to be cancelled.
            await asyncio.Event().wait()
        except (LogUnavailable, LogRequestRejected) as error:
            if str(error) != self._logged_error:
                self._logged_error = str(error)
                _log.warning(
                    "failed to persist a record for the next leader",
                    extra={"record": self._name, "error": self._logged_error},
                )
