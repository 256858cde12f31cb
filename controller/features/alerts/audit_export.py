"""Sends the audit entries of this controller's log to a syslog receiver, without a gap.

The entries are those that a watch of the audit log shows, in the same order. The position up to which the receiver has
them is stored beside the log. After an outage, a restart or a fail-over, the export continues there. Some entries may
then be sent twice, with the same id.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import Any

from google.protobuf.json_format import MessageToDict

from controller.auth.caller import Caller
from controller.config.receivers import AuditReceiverSection
from controller.config.sections import ConfigError
from controller.errors.exceptions import SlowWatcher
from controller.features.alerts.syslog import MAX_MESSAGE_BYTES, deliver, frame
from controller.features.audit.api import AuditService
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.rpc.watching import ResumeTokens
from controller.scheduling.tasks import cancel_and_wait
from federation.events.identifiers import Lane
from federation.sync.backoff import Backoff
from souverix.internal.v1 import receivers_pb2
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: Most entries in one batch: about a megabyte.
MAX_BATCH = 1000

#: How long a batch waits for the next entry, in seconds. Reading one from the log takes milliseconds.
GATHER_S = 0.1

#: Pauses while the receiver cannot be reached. It gets what waits half a minute after it is back.
BACKOFF = Backoff(initial_ms=500, maximum_ms=30_000)

#: Severities of syslog by the outcome of an action: warning, notice; otherwise informational.
_SEVERITIES = {
    audit_pb2.AUDIT_OUTCOME_DENIED: 4,
    audit_pb2.AUDIT_OUTCOME_REJECTED: 5,
    audit_pb2.AUDIT_OUTCOME_OBSERVED: 5,
}
_INFORMATIONAL = 6

#: What remains of a message that is too long for receivers, in characters.
SHORTENED = 500

#: Room for the header of a message.
_HEADER_BYTES = 200


def frame_of(entry: audit_pb2.AuditEntry) -> bytes:
    """Returns an entry as a syslog message, whose text is JSON. One that is too long loses details, then changes."""
    name = f"{entry.domain}/{entry.controller}/{entry.incarnation}/{entry.sequence}"
    document: dict[str, Any] = {"id": name, **MessageToDict(entry)}
    text = json.dumps(document)
    if len(text) > MAX_MESSAGE_BYTES - _HEADER_BYTES:
        record = document["record"]
        record.pop("details", None)
        document["shortened"] = True
        changes = record.get("changes", [])
        for field in record.keys() & {"message", "justification", "resource"}:
            record[field] = record[field][:SHORTENED]
            while len(json.dumps(record[field])) > 3 * SHORTENED:
                record[field] = record[field][:-1]  # JSON needs up to 12 bytes for a character.
        while len(text := json.dumps(document)) > MAX_MESSAGE_BYTES - _HEADER_BYTES and changes:
            del changes[len(changes) // 2 :]
            record["changesTruncated"] = True
    severity = _SEVERITIES.get(entry.record.outcome, _INFORMATIONAL)
    return frame(severity, entry.time.ToMilliseconds(), entry.controller, text)


class AuditExport:
    """The export of one replica. Raises `ConfigError` if a file cannot be used."""

    name = "audit"

    def __init__(self, replica: Replica, settings: AuditReceiverSection) -> None:
        self._replica = replica
        self._settings = settings
        self._audit = AuditService(replica)
        self._tls: ssl.SSLContext | None = None
        self._waiting_since_s: float | None = None
        if settings.tls:
            try:
                self._tls = ssl.create_default_context(cafile=settings.ca or None)
                self._load_client_certificate()
            except OSError as error:
                raise ConfigError(f"the files of audit_receiver cannot be used: {error}") from error

    def waits_s(self) -> float:
        """Returns for how long the present batch has waited for the receiver; 0 if there is none."""
        since_s = self._waiting_since_s
        return time.monotonic() - since_s if since_s is not None else 0.0

    async def run(self, journal: Journal) -> None:
        """Sends entries until cancelled. Raises `LogError` if the log cannot be read."""
        replica, watch_request = self._replica, audit_pb2.WatchAuditEntriesRequest()
        record = DurableRecord(replica.log, journal, self.name)
        tokens = ResumeTokens(replica.state, watch_request, replica.log_nonce, (Lane.AUDIT,))
        caller = Caller(f"controller:{replica.config.controller.id}", "")
        audit_position = receivers_pb2.AuditPosition.FromString(await record.load())
        # Another log has other offsets. A log that was set back can end before the position.
        is_same_log = audit_position.log == replica.log_nonce
        offset = min(audit_position.next_offset, replica.state.next_offset) if is_same_log else 0
        # Whether the stored position is behind all that was sent.
        is_behind = False
        while True:
            watch_request.resume_token = tokens.of(offset)
            with suppress(SlowWatcher):
                watch = self._audit.watch_audit_entries(watch_request, caller)
                async with aclosing(_batches(watch)) as batches:
                    async for batch in batches:
                        offset = tokens.offset_of(batch[-1].resume_token)
                        entries = [each.changed for each in batch if each.HasField("changed")]
                        if entries:
                            await self._deliver(b"".join(map(frame_of, entries)))
                        if entries or is_behind:
                            position = receivers_pb2.AuditPosition(
                                log=replica.log_nonce, next_offset=offset
                            )
                            await record.store(position.SerializeToString())
                        is_behind = not batch[-1].bookmark

    async def _deliver(self, frames: bytes) -> None:
        """Sends a batch until the receiver has it."""
        self._waiting_since_s = time.monotonic()
        failures, logged_error = 0, ""
        try:
            while True:
                try:
                    self._load_client_certificate()
                    await deliver(self._settings.address, self._tls, frames)
                    break
                except OSError as error:
                    problem = f"{type(error).__name__}: {error}"
                if problem != logged_error:
                    logged_error = problem
                    _log.warning("audit receiver unreachable; will retry", extra={"error": problem})
                await asyncio.sleep(BACKOFF.delay_ms(failures, random.random()) / 1000)  # noqa: S311 jitter
                failures += 1
        finally:
            self._waiting_since_s = None
        if logged_error:
            _log.warning("audit receiver reachable again")

    def _load_client_certificate(self) -> None:
        """Reads the client certificate, which may have been renewed. Raises `OSError`."""
        if self._tls is not None and self._settings.identity:
            self._tls.load_cert_chain(self._settings.identity)


async def _batches(
    watch: AsyncIterator[audit_pb2.WatchAuditEntriesResponse],
) -> AsyncGenerator[list[audit_pb2.WatchAuditEntriesResponse], None]:
    """Yields the steps of a watch in groups: those that follow each other without a pause."""
    next_step = asyncio.ensure_future(anext(watch, None))
    try:
        while True:
            await asyncio.wait({next_step})
            batch: list[audit_pb2.WatchAuditEntriesResponse] = []
            while next_step.done() and len(batch) < MAX_BATCH:
                step = next_step.result()
                if step is None:
                    break
                batch.append(step)
                next_step = asyncio.ensure_future(anext(watch, None))
                await asyncio.wait({next_step}, timeout=GATHER_S)
            if not batch:
                return
            yield batch
    finally:
        await cancel_and_wait(next_step)
