"""The audit log: who changed what, from what to what, and why."""

from __future__ import annotations

import re
from collections.abc import Mapping

from souverix.client import AsyncClient, Refused, StatusCode
from souverix.console.display import label, parse_time, sentence, words
from souverix.console.forms.action import denial_reason
from souverix.console.lists import Columns, paged
from souverix.console.pages.comparison import field_label
from souverix.console.view import View
from souverix.v1 import audit_pb2

OUTCOMES = {
    audit_pb2.AUDIT_OUTCOME_ALLOWED: "done",
    audit_pb2.AUDIT_OUTCOME_DENIED: "refused",
    audit_pb2.AUDIT_OUTCOME_REJECTED: "invalid",
    audit_pb2.AUDIT_OUTCOME_OBSERVED: "observed",
}

#: Changes in a row: about as high as its other cells.
SHOWN_CHANGES = 3

#: Endings of fields that tell people little, or that repeat the verb.
_FOLDED = ("existence.exists", "_hash", ".certificate", ".key_id")

#: A path that leads into a map whose keys and values people have chosen.
_USER_DATA = re.compile(
    r"(.*?(?:configuration|labels|annotations|files|components))\.(.*)", re.DOTALL
)


def field_parts(path: str) -> tuple[str, str]:
    """Returns the path of a value in words, and the key in it that people have chosen, if there is one."""
    found = _USER_DATA.fullmatch(path)
    field, key = found.groups() if found else (path, "")
    if field.endswith("components"):
        key = field_label(f"components.{key}").removeprefix("components.")
    return words(field.replace(".", "_")), key


def format_value(path: str, value: str) -> str:
    """Returns a constant or a time as people write it. What people have written stays as it is."""
    return value if _USER_DATA.fullmatch(path) or " " in value or "/" in value else sentence(value)


def resource_parts(name: str) -> tuple[str, str]:
    """Returns the kind and the id of a resource: "policy" and "radio" for "domains/north/policies/radio"."""
    collection, slash, id_ = re.sub("^domains/[^/]+/", "", name).partition("/")
    kind = re.sub("ies$", "y", collection).removesuffix("s").replace("-", " ")
    return (kind, id_) if slash else ("", collection)


def split_changes(
    record: audit_pb2.AuditRecord,
) -> tuple[list[audit_pb2.AuditChange], list[audit_pb2.AuditChange]]:
    """Returns the few changes that a row shows, and those that it folds away."""
    first = [each for each in record.changes if not each.field.endswith(_FOLDED)][:SHOWN_CHANGES]
    return first, [each for each in record.changes if each not in first]


def _changes(entry: audit_pb2.AuditEntry) -> str:
    lines = [
        f"{each.resource} {each.field}: {each.old_value or '(none)'} -> {each.new_value or '(none)'}".strip()
        for each in entry.record.changes
    ]
    return "\n".join(lines + ["(more changes are cut)"] * entry.record.changes_truncated)


COLUMNS: Columns = {
    "Time": lambda entry: entry.time,
    "Who": lambda entry: entry.record.principal,
    "Action": lambda entry: entry.record.verb or entry.record.action,
    "Resource": lambda entry: entry.record.resource,
    "Outcome": lambda entry: OUTCOMES.get(entry.record.outcome),
    "Changes": _changes,
    "Why": lambda entry: entry.record.justification,
    "Reason code": lambda entry: entry.record.reason,
    "Message": lambda entry: entry.record.message,
    "Details": lambda entry: "\n".join(map(": ".join, sorted(entry.record.details.items()))),
    "Similar events": lambda entry: entry.record.suppressed_count,
    "Origin": lambda entry: label(entry.record, "origin"),
    "From": lambda entry: entry.record.source,
    "Domain": lambda entry: entry.domain,
    "Controller": lambda entry: entry.controller,
    "Number": lambda entry: entry.sequence or None,
}


async def list_entries(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the entries of a domain and below that match the filters, newest first."""
    domain = path["domain"]
    request = audit_pb2.ListAuditEntriesRequest(
        domain=domain,
        include_subtree=True,
        principal=query.get("who", "").strip(),
        resource=query.get("resource", "").strip(),
        action=query.get("action", "").strip(),
        reason=query.get("reason", ""),
        outcome={word: each for each, word in OUTCOMES.items()}.get(query.get("outcome", "")),
        start_time=parse_time(query.get("from", "")),
        end_time=parse_time(query.get("until", "")),
    )
    entries, errors = None, {}
    if request.HasField("end_time") and request.end_time.seconds <= request.start_time.seconds:
        errors["until"] = "Choose a time after the start."
    elif not await denial_reason(client, "AuditService/ListAuditEntries", domain):
        try:
            entries = await paged(client, request, query, COLUMNS)
        except Refused as refused:
            if refused.code is not StatusCode.NOT_FOUND or not request.resource:
                raise
            errors["resource"] = "Nothing here has this name. Give the whole id."
    values = {"domain": domain, "entries": entries, "query": query, "errors": errors}
    # The controller reads old entries from its log, so it is not asked again every second.
    return View("audit", "Audit log", values, (domain,), is_live=False)
