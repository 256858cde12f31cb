"""Audits RPCs that write no events themselves: reads of sensitive data, and changes outside the event log."""

import logging
import time
from typing import Any

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.errors.exceptions import JournalError
from controller.eventlog.errors import LogError
from controller.fleet.audit.entries import write_audit
from controller.replica.replica import Replica

#: Repeated reads of a resource by the same caller within this window share one audit entry. Console pages and watches
#: reread frequently.
DEDUP_WINDOW_S = 300.0

#: Capacity of the deduplication cache. Overflow only causes additional audit entries.
MAX_DEDUP_ENTRIES = 4096

_log = logging.getLogger(__name__)


async def audit_call(replica: Replica, caller: Caller, request: Message, *, domain: str = "", **fields: Any) -> None:
    """Commits an audit entry for an RPC to `domain`, which defaults to the controller's domain.

    `fields` sets additional `AuditRecord` fields. Raises `LogError`, or `JournalError`, for example on a standby.
    """
    record = caller.audit_record(method_for_request(request), request, **fields)
    domain = domain or replica.config.controller.domain
    await replica.journal().submit(lambda proposal: write_audit(proposal, record, domain=domain))


async def audit_or_log(replica: Replica, caller: Caller, request: Message, **fields: Any) -> bool:
    """Like `audit_call`, but logs an error and returns False if the entry cannot be committed.

    Use this for RPCs that must keep working while the event log is not writable, for example on a full disk. Raises
    `JournalClosed` on a standby.
    """
    replica.require_leader()
    try:
        await audit_call(replica, caller, request, **fields)
    except (JournalError, LogError) as error:
        _log.error(
            "failed to audit an RPC",
            extra={
                "method": method_for_request(request),
                "resource": fields["resource"],
                "principal": caller.principal,
                "error": str(error),
            },
        )
        return False
    return True


class ReadAudit:
    """Audits a service's reads before the data is sent."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._suppress_until_s: dict[tuple[str, ...], float] = {}

    async def record(self, caller: Caller, request: Message, verb: str, domain: str, resource: str) -> None:
        """Audits a read, unless the same read was audited recently.

        Args:
            caller: The reader.
            request: The request, which identifies the method.
            verb: The verb for the audit entry, such as "download".
            domain: The domain in which to record the entry. Empty for the controller's domain.
            resource: The name of the resource being read.

        Raises:
            JournalClosed: On a standby. The resulting status redirects the client to the leader.
        """
        read_key = (caller.principal, caller.issued_by, caller.justification, domain, resource)
        if time.monotonic() < self._suppress_until_s.get(read_key, 0.0):
            return
        fields = {"verb": verb, "domain": domain, "resource": resource}
        if await audit_or_log(self._replica, caller, request, **fields):
            if len(self._suppress_until_s) >= MAX_DEDUP_ENTRIES:
                self._suppress_until_s.clear()
            self._suppress_until_s[read_key] = time.monotonic() + DEDUP_WINDOW_S
