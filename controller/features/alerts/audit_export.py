"""Exports this controller's audit log to a syslog receiver with at-least-once delivery.

Entries are sent in the same order as by WatchAuditEntries. The delivered position is persisted alongside the event log,
and the export resumes from it after an outage, restart or failover. An entry that is sent twice keeps its ID, so the
receiver can deduplicate it.
"""

import asyncio
import json
import logging
import random
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

from google.protobuf.json_format import MessageToDict

from controller.auth.authorizer import is_always_visible
from controller.auth.caller import Caller
from controller.config.receivers import AuditReceiverSection
from controller.config.sections import ConfigError
from controller.errors.exceptions import ServiceError
from controller.features.alerts.syslog import MAX_MESSAGE_BYTES, deliver, encode_frame
from controller.features.audit.api import AuditService
from controller.features.audit.following import AuditFollower
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from federation.errors import InvalidField
from federation.sync.backoff import Backoff
from souverix.unknown_fields import has_unknown_fields
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: Maximum number of entries per batch (about one megabyte).
MAX_BATCH = 1000

#: How long to wait for another entry before sending a batch, in seconds. Reading an entry takes milliseconds.
BATCH_WAIT_S = 0.1

#: Retry backoff while the receiver is unreachable. Delivery resumes within 30 seconds of its recovery.
BACKOFF = Backoff(initial_ms=500, maximum_ms=30_000)

#: Syslog severity by audit outcome (4 is warning, 5 is notice). Other outcomes are informational.
_SEVERITIES = {
    audit_pb2.AUDIT_OUTCOME_DENIED: 4,
    audit_pb2.AUDIT_OUTCOME_REJECTED: 5,
    audit_pb2.AUDIT_OUTCOME_OBSERVED: 5,
}
_INFORMATIONAL = 6

#: Length to which free-text fields are truncated when an entry exceeds the syslog size limit, in characters.
TRUNCATED_FIELD_CHARS = 500

#: Bytes reserved for the syslog header.
_HEADER_BYTES = 200


def encode_audit_entry(entry: audit_pb2.AuditEntry) -> bytes:
    """Encodes an audit entry as a syslog message with a JSON body.

    If the entry is too large, its details are dropped and its free-text fields are truncated. Its changes are then
    dropped until it fits.
    """
    entry_id = f"{entry.domain}/{entry.controller}/{entry.incarnation}/{entry.sequence}"
    document: dict[str, Any] = {"id": entry_id, **MessageToDict(entry)}
    if has_unknown_fields(entry):
        document["incomplete"] = True  # A newer controller wrote the entry.
    text = json.dumps(document)
    if len(text) > MAX_MESSAGE_BYTES - _HEADER_BYTES:
        record = document["record"]
        record.pop("details", None)
        document["shortened"] = True
        changes = record.get("changes", [])
        for field in record.keys() & {"message", "justification", "resource"}:
            record[field] = record[field][:TRUNCATED_FIELD_CHARS]
            while len(json.dumps(record[field])) > 3 * TRUNCATED_FIELD_CHARS:
                # A JSON-escaped character takes up to 12 bytes.
                record[field] = record[field][:-1]
        while len(text := json.dumps(document)) > MAX_MESSAGE_BYTES - _HEADER_BYTES and changes:
            del changes[len(changes) // 2 :]
            record["changesTruncated"] = True
    severity = _SEVERITIES.get(entry.record.outcome, _INFORMATIONAL)
    return encode_frame(severity, entry.time.ToMilliseconds(), entry.controller, text)


class AuditExport:
    """Exports audit entries to syslog. The constructor raises `ConfigError` if a TLS file cannot be loaded."""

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
                raise ConfigError(f"failed to load the TLS files for audit_receiver: {error}") from error

    def delivery_delay_s(self) -> float:
        """Returns how long the current batch has been awaiting delivery, in seconds, or 0 if there is no batch."""
        since_s = self._waiting_since_s
        return time.monotonic() - since_s if since_s is not None else 0.0

    async def run(self, journal: Journal) -> None:
        """Sends entries until cancelled. Raises `LogError` if the log cannot be read."""
        record = DurableRecord(self._replica.log, journal, self.name)
        request = audit_pb2.WatchAuditEntriesRequest(
            from_oldest=True, resume_token=(await record.load()).decode(errors="replace")
        )
        try:
            AuditFollower(self._replica, request, is_always_visible)
        except (InvalidField, ServiceError) as error:
            # The token is from another release, or from a replaced or rolled-back log.
            _log.warning("cannot resume the audit export; resending from the oldest entry", extra={"error": str(error)})
            request.ClearField("resume_token")
        while True:
            await self._follow(request, record)

    async def _follow(self, request: audit_pb2.WatchAuditEntriesRequest, record: DurableRecord) -> None:
        """Delivers the entries of one watch, and saves the resume token in `request` and `record`."""
        caller = Caller(f"controller:{self._replica.config.controller.id}", "")
        watch = self._audit.follow(request, caller, is_always_visible)
        async with aclosing(_batch_responses(watch)) as batches:
            async for batch in batches:
                request.resume_token = batch[-1].resume_token
                if entries := [response.changed for response in batch if not response.bookmark]:
                    await self._deliver(b"".join(map(encode_audit_entry, entries)))
                    await record.store(request.resume_token.encode())

    async def _deliver(self, frames: bytes) -> None:
        """Delivers a batch, retrying with backoff until it succeeds."""
        self._waiting_since_s = time.monotonic()
        failure_count, logged_error = 0, ""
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
                await asyncio.sleep(BACKOFF.delay_ms(failure_count, random.random()) / 1000)  # noqa: S311 jitter
                failure_count += 1
        finally:
            self._waiting_since_s = None
        if logged_error:
            _log.warning("audit receiver reachable again")

    def _load_client_certificate(self) -> None:
        """Reloads the client certificate in case it was renewed. Raises `OSError` if it cannot be read."""
        if self._tls is not None and self._settings.identity:
            self._tls.load_cert_chain(self._settings.identity)


async def _batch_responses(
    watch: AsyncIterator[audit_pb2.WatchAuditEntriesResponse],
) -> AsyncGenerator[list[audit_pb2.WatchAuditEntriesResponse]]:
    """Groups watch responses into batches. A batch ends when it is full or the watch is idle for `BATCH_WAIT_S`."""
    next_response = asyncio.ensure_future(anext(watch, None))
    try:
        while True:
            await asyncio.wait({next_response})
            batch: list[audit_pb2.WatchAuditEntriesResponse] = []
            while next_response.done() and len(batch) < MAX_BATCH:
                response = next_response.result()
                if response is None:
                    break
                batch.append(response)
                next_response = asyncio.ensure_future(anext(watch, None))
                await asyncio.wait({next_response}, timeout=BATCH_WAIT_S)
            if not batch:
                return
            yield batch
    finally:
        await cancel_and_wait(next_response)
