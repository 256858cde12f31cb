"""The caller of a request, as handlers and the authorizer see it."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Any, Final, NamedTuple

from controller.fleet.audit.changes import cut
from controller.fleet.audit.verbs import verb_in
from souverix.v1 import audit_pb2

#: Most characters of a caller's reason in an audit entry: as many as the fields for reasons take.
MAX_JUSTIFICATION_CHARS: Final = 1024

#: What a client can declare itself to be. The ways of controllers are not among them.
CLIENTS: Final = {
    "api": audit_pb2.AUDIT_ORIGIN_API,
    "command-line": audit_pb2.AUDIT_ORIGIN_DECLARED_COMMAND_LINE,
    "console": audit_pb2.AUDIT_ORIGIN_DECLARED_CONSOLE,
}


class Caller(NamedTuple):
    """Who calls, and from where."""

    principal: str
    source: str
    #: Seconds until the caller's deadline. None: no deadline.
    remaining_s: float | None = None
    #: Controllers that forwarded the call, in order.
    via: tuple[str, ...] = ()
    #: Domain whose authority issued the caller's certificate, or whose controller accepted the caller's token. The
    #: caller has no permissions outside its subtree. Empty: neither was presented.
    issued_by: str = ""
    #: Groups named by the caller's token, such as "group:noc@corp".
    groups: tuple[str, ...] = ()
    #: The trace that the call belongs to, as a W3C `traceparent`. Empty: none.
    traceparent: str = ""
    #: The reason in the call's metadata. Empty: none.
    justification: str = ""
    #: One of `CLIENTS`. Anything else: not known.
    client: str = "api"

    def audit_record(
        self, action: str, request: Any = None, **fields: Any
    ) -> audit_pb2.AuditRecord:
        """Returns the record of an allowed action or method of this caller. `fields` are further ones of the record."""
        record = audit_pb2.AuditRecord(
            principal=self.principal,
            action=action.lstrip("/"),
            source=self.source,
            issued_by=self.issued_by,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            origin=CLIENTS.get(self.client),
            **fields,
        )
        if self.via:
            record.via.extend(self.via)
        if verb := verb_in(request):
            record.verb = verb
        reason = _reason_reader(request.__class__)(request)
        if reason or self.justification:
            given = dict.fromkeys(filter(None, (self.justification, reason)))
            record.justification = "; ".join(cut(each, MAX_JUSTIFICATION_CHARS) for each in given)
        return record


@cache
def _reason_reader(kind: Any) -> Callable[[Any], str]:
    """Returns what reads the reason in a type of request: its own, or that of the resource which it creates."""
    fields = kind.DESCRIPTOR.fields_by_name if hasattr(kind, "DESCRIPTOR") else {}
    if "spec" in fields and "reason" in fields["spec"].message_type.fields_by_name:
        return attrgetter("spec.reason")
    # The `reason` of a list is a filter.
    return attrgetter("reason") if "reason" in fields and "request_id" in fields else lambda _: ""
