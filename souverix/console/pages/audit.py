"""The audit log page."""

import re
from collections.abc import Mapping

from souverix.client import ApiError, AsyncClient, StatusCode
from souverix.console.display import enum_label, humanize_message, humanize_name, parse_time
from souverix.console.forms.action import get_denial_reason
from souverix.console.lists import Columns, fetch_page
from souverix.console.pages.comparison import field_label
from souverix.console.view import PageView
from souverix.v1 import audit_pb2

OUTCOMES = {
    audit_pb2.AUDIT_OUTCOME_ALLOWED: "allowed",
    audit_pb2.AUDIT_OUTCOME_DENIED: "denied",
    audit_pb2.AUDIT_OUTCOME_REJECTED: "invalid",
    audit_pb2.AUDIT_OUTCOME_OBSERVED: "observed",
}

#: Number of changes displayed per entry. The remaining changes are collapsed.
MAX_VISIBLE_CHANGES = 3

#: Suffixes of fields that are always collapsed, because they are opaque or only repeat the action.
_COLLAPSED_SUFFIXES = ("existence.exists", "_hash", ".certificate", ".key_id")

#: Matches a field path into a map with user-defined keys and values.
_USER_DATA = re.compile(r"(.*?(?:configuration|labels|annotations|files|components|parameters))\.(.*)", re.DOTALL)


def field_parts(path: str) -> tuple[str, str]:
    """Splits a field path into a display label and a user-defined map key, which may be empty."""
    match = _USER_DATA.fullmatch(path)
    field, key = match.groups() if match else (path, "")
    if field.endswith("components"):
        key = field_label(f"components.{key}").removeprefix("components.")
    field = field.removeprefix("action.run_script.")
    return humanize_name(field.replace(".", "_")), key


def format_value(path: str, value: str) -> str:
    """Formats an enum value or timestamp for display. User-defined values are returned unchanged."""
    return value if _USER_DATA.fullmatch(path) or " " in value or "/" in value else humanize_message(value)


def resource_parts(name: str) -> tuple[str, str]:
    """Splits a resource name into kind and ID, such as ("policy", "radio") for "domains/north/policies/radio"."""
    collection, slash, resource_id = re.sub("^domains/[^/]+/", "", name).partition("/")
    kind = re.sub("ies$", "y", collection).removesuffix("s").replace("-", " ")
    return (kind, resource_id) if slash else ("", collection)


def split_changes(record: audit_pb2.AuditRecord) -> tuple[list[audit_pb2.AuditChange], list[audit_pb2.AuditChange]]:
    """Splits a record's changes into a visible list and a collapsed list."""
    visible_changes = [change for change in record.changes if not change.field.endswith(_COLLAPSED_SUFFIXES)][
        :MAX_VISIBLE_CHANGES
    ]
    return visible_changes, [change for change in record.changes if change not in visible_changes]


def _format_changes(entry: audit_pb2.AuditEntry) -> str:
    lines = [
        f"{change.resource} {change.field}: {change.old_value or '(none)'} -> {change.new_value or '(none)'}".strip()
        for change in entry.record.changes
    ]
    return "\n".join(lines + ["(further changes truncated)"] * entry.record.changes_truncated)


COLUMNS: Columns = {
    "Time": lambda entry: entry.time,
    "Principal": lambda entry: entry.record.principal,
    "Action": lambda entry: entry.record.verb or entry.record.action,
    "Resource": lambda entry: entry.record.resource,
    "Outcome": lambda entry: OUTCOMES.get(entry.record.outcome),
    "Changes": _format_changes,
    "Justification": lambda entry: entry.record.justification,
    "Reason code": lambda entry: entry.record.reason,
    "Message": lambda entry: entry.record.message,
    "Details": lambda entry: "\n".join(map(": ".join, sorted(entry.record.details.items()))),
    "Similar events": lambda entry: entry.record.suppressed_count,
    "Origin": lambda entry: enum_label(entry.record, "origin"),
    "Source": lambda entry: entry.record.source,
    "Domain": lambda entry: entry.domain,
    "Controller": lambda entry: entry.controller,
    "Sequence": lambda entry: entry.sequence or None,
}


async def list_entries(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the audit entries in a domain's subtree that match the filters, newest first."""
    domain = path["domain"]
    request = audit_pb2.ListAuditEntriesRequest(
        domain=domain,
        include_subtree=True,
        principal=query.get("who", "").strip(),
        resource=query.get("resource", "").strip(),
        action=query.get("action", "").strip(),
        reason=query.get("reason", ""),
        outcome={word: outcome for outcome, word in OUTCOMES.items()}.get(query.get("outcome", "")),
        start_time=parse_time(query.get("from", "")),
        end_time=parse_time(query.get("until", "")),
    )
    entries, errors = None, {}
    if request.HasField("end_time") and request.end_time.seconds <= request.start_time.seconds:
        errors["until"] = "The end time must be after the start time."
    elif not await get_denial_reason(client, "AuditService/ListAuditEntries", domain):
        try:
            entries = await fetch_page(client, request, query, COLUMNS)
        except ApiError as error:
            if error.code is not StatusCode.NOT_FOUND or not request.resource:
                raise
            errors["resource"] = "Resource not found. Enter the full ID."
    values = {"domain": domain, "entries": entries, "query": query, "errors": errors}
    # Live updates are off, because the controller has to read older entries from its event log.
    return PageView("audit", "Audit log", values, domain, is_live=False)
