"""Caller information for request handlers and the authorizer."""

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Any, Final, NamedTuple

from controller.fleet.audit.changes import truncate_value
from controller.fleet.audit.verbs import request_verb
from federation.errors import RestoreProofRequired
from souverix.internal.v1.records_pb2 import IssuerCertificate
from souverix.manual_changes import APPLY_CLIENT, TAKE_OVER_CLIENT
from souverix.v1 import audit_pb2

#: Maximum length of a justification in an audit entry. Matches the limit of the API's `reason` fields.
MAX_JUSTIFICATION_CHARS: Final = 1024

#: The audit origins that a client may declare. Origins reserved for controllers are excluded.
CLIENTS: Final = {
    "api": audit_pb2.AUDIT_ORIGIN_API,
    "command-line": audit_pb2.AUDIT_ORIGIN_DECLARED_COMMAND_LINE,
    APPLY_CLIENT: audit_pb2.AUDIT_ORIGIN_DECLARED_COMMAND_LINE,
    TAKE_OVER_CLIENT: audit_pb2.AUDIT_ORIGIN_DECLARED_COMMAND_LINE,
    "console": audit_pb2.AUDIT_ORIGIN_DECLARED_CONSOLE,
}


class Caller(NamedTuple):
    """The identity, source address and metadata of an RPC's caller."""

    principal: str
    source: str
    #: Seconds until the RPC deadline, or None if there is no deadline.
    remaining_s: float | None = None
    #: The controllers that forwarded the request, in order.
    via: tuple[str, ...] = ()
    #: The domain whose CA issued the caller's certificate, or whose controller accepted the caller's token. The caller
    #: has no permissions outside this domain's subtree. Empty for an unauthenticated caller.
    issued_by: str = ""
    #: The groups in the caller's token, such as "group:noc@corp".
    groups: tuple[str, ...] = ()
    #: The request's W3C `traceparent`, if any.
    traceparent: str = ""
    #: The justification from the request metadata, if any.
    justification: str = ""
    #: A key of `CLIENTS`. Any other value is recorded as an unknown origin.
    client: str = "api"
    #: A controller on the request's path that is recovering from a restore, and was not shown its restore proof. That
    #: controller may have forgotten the caller's revocation. Empty if there is none.
    unproven_at: str = ""
    #: Whether a read must fail instead of returning data that may be stale.
    requires_current: bool = False
    #: Whether the caller accepts that older controllers will not understand a write.
    allows_version_skew: bool = False
    #: The certificate of a user. None for machines, and for users who presented a token or no credentials.
    certificate: IssuerCertificate | None = None
    #: Whether the caller is the CLI or console of release 0.1.0, which warns about any field that it does not know.
    is_first_release_cli: bool = False
    #: Stands for the request's timestamps when a retry is compared with its first attempt. See `request_digest`.
    time_fingerprint: str = ""

    def require_restore_proof(self, action: str) -> None:
        """Raises `RestoreProofRequired` if `unproven_at` is set. `action` is a verb phrase for the error message."""
        if self.unproven_at:
            raise RestoreProofRequired(
                f"cannot {action} without the current restore proof: {self.unproven_at} was restored, "
                "and may still accept revoked users",
                controller=self.unproven_at,
                next_step=f"run `souverix-controller restore --print-proof --config FILE` on a replica of "
                f"{self.unproven_at}, and send the request to that controller with --restore-proof PROOF",
            )

    def audit_record(self, action: str, request: Any = None, **fields: Any) -> audit_pb2.AuditRecord:
        """Builds the audit record for an allowed action by this caller. `fields` sets additional record fields."""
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
        if verb := request_verb(request):
            record.verb = verb
        reason = _reason_reader(request.__class__)(request)
        if reason or self.justification:
            justifications = dict.fromkeys(filter(None, (self.justification, reason)))
            record.justification = "; ".join(truncate_value(text, MAX_JUSTIFICATION_CHARS) for text in justifications)
        return record


@cache
def _reason_reader(request_type: Any) -> Callable[[Any], str]:
    """Returns a function that extracts `spec.reason` or `reason` from requests of the given type."""
    fields = request_type.DESCRIPTOR.fields_by_name if hasattr(request_type, "DESCRIPTOR") else {}
    if "spec" in fields and "reason" in fields["spec"].message_type.fields_by_name:
        return attrgetter("spec.reason")
    # Only writes have a `request_id`. In a list request, `reason` is a filter.
    return attrgetter("reason") if "reason" in fields and "request_id" in fields else lambda _: ""
