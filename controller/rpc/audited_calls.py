"""Audits calls that write no fact: reads of what may be confidential, and changes outside the log."""

from __future__ import annotations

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

#: For how long one entry stands for a caller's reads of a resource, in seconds. Pages and watches read again and again.
REPEAT_S = 300.0

#: Reads that are remembered for this. Beyond it, a repeat gets another entry.
MAX_REMEMBERED = 4096

_log = logging.getLogger(__name__)


async def audit_call(
    replica: Replica, caller: Caller, request: Message, *, domain: str = "", **fields: Any
) -> None:
    """Commits the entry of a call in `domain`, by default the controller's own. `fields` are those of `AuditRecord`.

    Raises `LogError` and journal errors, as on a standby.
    """
    record = caller.audit_record(method_for_request(request), request, **fields)
    domain = domain or replica.config.controller.domain
    await replica.journal().submit(lambda proposal: write_audit(proposal, record, domain=domain))


async def audit_or_log(replica: Replica, caller: Caller, request: Message, **fields: Any) -> bool:
    """Like `audit_call`, for a call that people need when the log takes no writes, as with a full disk. Then it logs an
    error and returns False. Raises `JournalClosed` on a standby.
    """
    replica.journal()
    try:
        await audit_call(replica, caller, request, **fields)
    except (JournalError, LogError) as error:
        _log.error(
            "failed to audit a call",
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
    """Audits the reads of one service, before their data is sent."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._until_s: dict[tuple[str, ...], float] = {}

    async def note(
        self, caller: Caller, request: Message, verb: str, domain: str, resource: str
    ) -> None:
        """Audits a read, unless it is a repeat. Raises `JournalClosed` on a standby, which names the leader."""
        read = (caller.principal, caller.issued_by, caller.justification, domain, resource)
        if time.monotonic() < self._until_s.get(read, 0.0):
            return
        fields = {"verb": verb, "domain": domain, "resource": resource}
        if await audit_or_log(self._replica, caller, request, **fields):
            if len(self._until_s) >= MAX_REMEMBERED:
                self._until_s.clear()
            self._until_s[read] = time.monotonic() + REPEAT_S
