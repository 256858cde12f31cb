"""Commands that list, watch, export and verify the audit log.

The controller verifies its own log. Exported files are verified locally by `souverix.formats.bundle.audit`.
Verification failures have dedicated exit codes.
"""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.bundles import parse_public_key
from souverix.cli.commands.federation.bundle import fetch_export
from souverix.cli.commands.federation.bundle_inspection import format_root_chain, to_integrity_error
from souverix.cli.commands.federation.peers import STREAM_KEY_COLUMNS
from souverix.cli.errors import AuditLogIncomplete, IntegrityError, NotFound
from souverix.cli.listing import send_list
from souverix.cli.options import FILE
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Key, Minor, Wide
from souverix.cli.output.times import format_time, parse_day, time_ago
from souverix.cli.requests import apply_options
from souverix.cli.results import Columns, build_field_columns, build_status_cell, present, show_table
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, ClientError
from souverix.formats.bundle.audit import AuditReport, ProofStatus, StreamReport, verify_audit
from souverix.formats.bundle.errors import InvalidBundle
from souverix.formats.bundle.root_chain import root_keys
from souverix.formatting import enum_field_name, format_count
from souverix.settings.options import option
from souverix.v1 import audit_pb2, controller_pb2


def _format_action(entry: audit_pb2.AuditEntry) -> str:
    """Returns an entry's action, with the package prefix removed if the action is an RPC method name."""
    service_name, slash, method = entry.record.action.rpartition("/")
    return f"{service_name.rpartition('.')[2]}{slash}{method}"


def _format_reason(entry: audit_pb2.AuditEntry) -> str:
    record = entry.record
    repeat_suffix = f" (x{record.suppressed_count})" if record.suppressed_count > 1 else ""
    texts = dict.fromkeys(filter(None, (record.reason, record.justification, record.message)))
    return f"{': '.join(texts)}{repeat_suffix}"


def format_audit_changes(entry: audit_pb2.AuditEntry) -> list[str]:
    """Formats an entry's changes as "field: old -> new" strings, adding a notice if the list was truncated."""
    texts = [
        f"{change.resource} {change.field}".strip()
        + f": {change.old_value or '(none)'} -> {change.new_value or '(none)'}"
        for change in entry.record.changes
        if change.field
    ]
    return [*texts, "(further changes truncated)"] if entry.record.changes_truncated else texts


def _format_entry_origin(entry: audit_pb2.AuditEntry) -> str:
    """Formats where a request came from. An origin that the client reported itself is marked "(declared)"."""
    origin = options.to_kebab_case(enum_field_name(entry.record, "origin")) if entry.record.origin else "unknown"
    return f"{origin.removeprefix('declared-')} (declared)" if origin.startswith("declared-") else origin


def _format_entry_time(entry: audit_pb2.AuditEntry) -> str:
    """Formats an entry's time, always with milliseconds so that the column width is constant."""
    return entry.time.ToDatetime().isoformat(timespec="milliseconds") + "Z"


COLUMNS: Columns = {
    "TIME": _format_entry_time,
    "PRINCIPAL": "record.principal",
    "ACTION": lambda entry: entry.record.verb or _format_action(entry),
    **build_field_columns("record.resource", "record.outcome"),
    "ORIGIN": _format_entry_origin,
    Wide("METHOD"): _format_action,
    Minor("SOURCE"): "record.source",
    Minor("DOMAIN"): "domain",
    Key("POSITION"): "event",
    "REASON": _format_reason,
    "CHANGES": lambda entry: "; ".join(format_audit_changes(entry)),
}


def _format_verdict(verdict: audit_pb2.StreamVerdict) -> str:
    if verdict.intact:
        return "intact"
    return "incomplete" if verdict.HasField("gap") and not verdict.error else "corrupt"


UNAUDITED_WRITE_COLUMNS: Columns = {
    "TIME": lambda write: format_time(write.time),
    "PRINCIPAL": "principal",
    "SUBJECT": "subject",
}
VERDICT_COLUMNS: Columns = {
    "VERDICT": lambda verdict: build_status_cell(_format_verdict(verdict)),
    **STREAM_KEY_COLUMNS,
    "EVENTS": "events",
    "REMOVED": "removed_events",
    "CHECKPOINTS": "signatures",
    "ERROR": "error",
}

_PROOF_STATUS_LABELS = {
    ProofStatus.VERIFIED: "intact",
    ProofStatus.VOID_AT_END: "tail invalidated",
    ProofStatus.INCOMPLETE: "incomplete",
    ProofStatus.UNVERIFIED: "unverified",
    ProofStatus.BROKEN: "corrupt",
}


def _format_stream_origin(report: StreamReport) -> str:
    return f"{report.stream.origin.controller}#{report.stream.origin.incarnation}"


EXPORT_COLUMNS: Columns = {
    "VERDICT": lambda report: build_status_cell(_PROOF_STATUS_LABELS[report.status]),
    "DOMAIN": lambda report: report.stream.domain,
    "ORIGIN": _format_stream_origin,
    "LANE": lambda report: report.stream.lane.name.lower(),
    "VERIFIED": lambda report: f"1 to {report.verified_events}" if report.verified_events else "nothing",
    "EVENTS": lambda report: str(report.events),
    "CHECKPOINTS": lambda report: str(report.signatures),
    "REASON": lambda report: f"{report.reason}, {report.where}" if report.reason else "",
}

group = Verbs(
    "audit",
    help="Export and verify the audit log.\n\n"
    "The audit log is signed and hash-chained. Use `get audit` to list its entries.\n\n"
    "\b\n"
    "souverixctl get audit --by user:alice --limit 20\n"
    "souverixctl audit verify",
)


@verbs.get.command("audit")
@options.scope_options
@option("--by NAME", "Filter by principal, such as alice or user:alice.", "principal")
@option("--resource NAME", "Filter by resource, such as n1, north/radio or policy/north/radio.")
@option("--action ACTION", "Filter by action or RPC method, such as quarantine or UpdatePolicy.")
@option(
    "--since TIME",
    "Show only entries at or after this time: 2026-02-27, 2026-02-27T03:45Z, or a relative duration such as 2h.",
    "start_time",
    type=time_ago,
)
@option("--until TIME", "Show only entries before this time.", "end_time", type=time_ago)
@option(
    "--on DAY",
    "Show only entries from this day (UTC): a date, today, yesterday, or a weekday (its latest "
    "occurrence before today).",
    "day",
    type=parse_day,
)
@option("--outcome", "Filter by outcome.", type=options.EnumChoice(audit_pb2.AuditOutcome))
@option(
    "--reason-code CONSTANT",
    "Filter by reason code. For example, UNCONFIRMED selects writes made while the master-of-record was unreachable.",
    "reason",
)
@option(
    "--via CONTROLLER",
    "Show only requests that other controllers received from this controller, or from users of its domain.",
)
@listing.options(audit_pb2.ListAuditEntriesRequest)
def get_audit(session: Session, **option_values: Any) -> None:
    """List audit log entries, newest first.

    Each entry shows the principal, action, origin, reason and changed values. With -w, new entries are printed as they
    are committed. A watch never skips entries after reconnecting, but it may repeat some.

    \b
    souverixctl get audit --outcome denied --limit 20
    souverixctl get audit --resource edge-zone-a1/base --on tuesday
    souverixctl get audit --action quarantine --since 7d -o json
    """
    day = ""
    if option_values["day"]:
        if option_values["start_time"] or option_values["end_time"]:
            raise BadInput("--on cannot be combined with --since or --until")
        option_values["start_time"], option_values["end_time"] = option_values["day"]
        day = f" on {option_values['start_time'].ToDatetime():%A, %Y-%m-%d} (UTC)"
    empty_note = f"no matching audit entries{day}; the parent controller, if there is one, may have matching entries"
    request = audit_pb2.ListAuditEntriesRequest()
    if not send_list(session, request, option_values, COLUMNS, empty_note).entries:
        _check_spelling(session, request)


def _check_spelling(session: Session, original_request: audit_pb2.ListAuditEntriesRequest) -> None:
    """Raises `NotFound` if the requested principal or action never appears in the selected domains' audit log.

    This catches typos. The audit log is the only available list of principals and actions.
    """
    for field, column in (("principal", "PRINCIPAL"), ("action", "ACTION")):
        if not (value := getattr(original_request, field)):
            continue
        request = audit_pb2.ListAuditEntriesRequest(
            domain=original_request.domain, include_subtree=original_request.include_subtree, **{field: value}
        )
        if request == original_request or not session.connection.fetch_all(request, 1).entries:
            raise NotFound(
                f"{field} {value!r} never appears in the audit log of the selected domains",
                f"check the spelling against the {column} column of `souverixctl get audit`",
            )


@group.command("export")
@option("--out FILE", "Output file. An existing file is not overwritten.", "path", required=True, type=FILE)
@options.metadata_reason_option
def export(session: Session, path: Path) -> None:
    """Export the audit log to a file that can be verified offline.

    The export covers the controller's domain and its subdomains. It includes the keys, grants, signed checkpoints and
    federation bootstrap record that prove each writer was authorized. The controller signs the file, and anyone with
    the root public key can verify it.

    \b
    souverixctl audit export --out audit.svxb
    souverixctl audit verify --file audit.svxb --root-key "$(cat root.pub)"
    """
    request = controller_pb2.ExportBundleRequest(for_auditors=True)
    summary, _ = fetch_export(session, request, path.parent, path.name)
    present(session, summary, lambda: session.output.line(f"{path}: {format_count(summary.events, 'event')}"))


@group.command("verify")
@options.scope_options
@option("--all-lanes", "Verify all event streams stored on the controller, not just the audit streams.")
@option("--file FILE", "Verify this exported file locally, without contacting a controller.", "path", type=FILE)
@option(
    "--root-key KEY",
    "A root public key of the federation (64 hexadecimal digits). Required with --file.",
    type=parse_public_key,
)
@option(
    "--accept-gap ID",
    "ID of an audit log gap to accept, if a known restore caused it. The gap is still reported, but "
    "does not fail verification. Repeatable.",
    "accepted_gaps",
    multiple=True,
)
def verify(
    session: Session, path: Path | None, root_key: bytes | None, accepted_gaps: Collection[str], **option_values: Any
) -> None:
    """Verify the hash chains and signatures of the audit log.

    By default, the controller verifies its own log. With --file, an exported file is verified locally.

    The exit code is 0 if the log is intact apart from accepted gaps, 8 if verification failed or did not finish, 10 if
    the only problem is that a restore lost audit entries, and 1 if no streams matched.

    \b
    souverixctl audit verify --all-lanes
    souverixctl audit verify --file audit.svxb --root-key "$(cat root.pub)"
    """
    if path is not None:
        if option_values["domain"] or option_values["all_lanes"] or not root_key:
            raise BadInput("--file requires --root-key and cannot be combined with --domain or --all-lanes")
        _verify_file(session, path, root_key, accepted_gaps)
        return
    if root_key:
        raise BadInput("--root-key requires --file")
    request = audit_pb2.VerifyAuditRequest()
    apply_options(request, option_values)
    verdicts: list[audit_pb2.StreamVerdict] = []
    summary: audit_pb2.VerifySummary | None = None
    with session.output.progress() as progress:
        task = progress.add_task("reading the log", total=None)
        for reply in session.connection.stream(request):
            reply_kind = reply.WhichOneof("step")
            if reply_kind == "progress":
                progress_report = reply.progress
                progress.update(
                    task, total=progress_report.commits_total or None, completed=progress_report.commits_read
                )
            elif reply_kind == "stream":
                verdicts.append(reply.stream)
            elif reply_kind == "summary":
                summary = reply.summary
    _present_verdicts(session, verdicts, summary)
    if summary is None:
        raise IntegrityError("verification did not finish: the controller closed the stream without sending a summary")
    corrupt_count = max(summary.corrupt_streams, sum(_format_verdict(verdict) == "corrupt" for verdict in verdicts))
    if corrupt_count:
        raise IntegrityError(
            f"verification found {format_count(corrupt_count, 'integrity error')}",
            "preserve this log as evidence and compare it with the same streams on the parent controller",
        )
    _check_gaps(session, [verdict.gap for verdict in verdicts if verdict.HasField("gap")], accepted_gaps)
    if not summary.streams:
        raise ClientError("nothing was verified: no matching streams", "see `souverixctl get streams`")


def _check_gaps(session: Session, gaps: Sequence[audit_pb2.AuditGap], accepted_gap_ids: Collection[str]) -> None:
    """Prints the unaudited writes in each gap. Raises `AuditLogIncomplete` unless every gap ID is in
    `accepted_gap_ids`.
    """
    if session.output.is_table:
        for gap in gaps:
            session.output.line(
                f"gap {gap.id}: no audit entries for {format_count(gap.write_count, 'write')} in {gap.domain},"
                f" from {format_time(gap.start_time)} to {format_time(gap.end_time)}"
            )
            show_table(session, UNAUDITED_WRITE_COLUMNS, gap.writes, "no writes")
    if unaccepted_gap_ids := sorted({gap.id for gap in gaps}.difference(accepted_gap_ids)):
        flags = " ".join(f"--accept-gap {gap_id}" for gap_id in unaccepted_gap_ids)
        raise AuditLogIncomplete(
            "the audit log is incomplete: a restore recovered writes without their audit entries",
            f"check that the restore was authorized and review the writes, then verify with {flags}",
        )


def _present_verdicts(
    session: Session, verdicts: Iterable[audit_pb2.StreamVerdict], summary: audit_pb2.VerifySummary | None
) -> None:
    """Prints the verification result for each event stream, followed by the totals."""
    if not session.output.is_table:
        document: dict[str, object] = {"streams": [as_document(verdict) for verdict in verdicts]}
        if summary is not None:
            document["summary"] = as_document(summary)
        session.output.document(document)
        return
    show_table(session, VERDICT_COLUMNS, verdicts, "no streams")
    if summary is not None:
        incomplete = f", {summary.incomplete_streams} incomplete" if summary.incomplete_streams else ""
        session.output.line(
            f"{format_count(summary.streams, 'stream')}, {format_count(summary.events, 'event')}, "
            f"{summary.corrupt_streams} corrupt{incomplete}; head {summary.head_hash or '-'}"
        )


def _verify_file(session: Session, path: Path, root_key: bytes, accepted_gaps: Collection[str]) -> None:
    """Verifies an exported audit file and prints the results. Raises IntegrityError or ClientError."""
    with path.open("rb") as file, session.output.progress() as progress:
        task = progress.add_task("audit events", total=None)
        try:
            report = verify_audit(file, root_key, lambda count: progress.advance(task, count))
        except InvalidBundle as error:
            raise to_integrity_error(path, error) from error
    if session.output.is_table:
        _show_export_report(session, path, report)
    else:
        session.output.document(_report_to_document(report))
    failure = report.first_failure
    if failure is not None:
        stream = failure.stream
        raise IntegrityError(
            f"{path}: the {stream.lane.name.lower()} stream of {stream.domain} written by "
            f"{stream.origin.controller} failed verification: {failure.reason}, {failure.where}",
            "preserve the file as evidence and compare it with new exports from this controller and its parent",
        )
    _check_gaps(session, report.gaps, accepted_gaps)
    if not any(stream_report.stream.lane.name == "AUDIT" for stream_report in report.streams):
        raise ClientError(f"{path} contains no audit events", "export the audit log from another controller")


def _show_export_report(session: Session, path: Path, report: AuditReport) -> None:
    show_table(session, EXPORT_COLUMNS, report.streams, "no streams")
    session.output.line(
        f"{path}: exported by {report.manifest.exporter} ({report.manifest.exporter_domain}), "
        f"covering its log as of {format_time(report.manifest.create_time)}"
    )
    if report.manifest.root_chain:
        session.output.line(format_root_chain(report.manifest))
    if report.uncovered:
        session.output.line(f"domains not covered (no audit events): {', '.join(report.uncovered)}")


def _report_to_document(report: AuditReport) -> dict[str, object]:
    return {
        "exporter": report.manifest.exporter,
        "exporterDomain": report.manifest.exporter_domain,
        "createTime": report.manifest.create_time.ToJsonString(),
        "streams": [
            {
                "domain": stream_report.stream.domain,
                "controller": stream_report.stream.origin.controller,
                "incarnation": stream_report.stream.origin.incarnation,
                "lane": stream_report.stream.lane.name.lower(),
                "status": stream_report.status.value,
                "firstSequence": 1,
                "provedSequence": stream_report.verified_events,
                "events": stream_report.events,
                "signatures": stream_report.signatures,
                "reason": stream_report.reason,
                "where": stream_report.where,
            }
            for stream_report in report.streams
        ],
        "gaps": [as_document(gap) for gap in report.gaps],
        "roots": root_keys(report.manifest.root_chain),
        "uncoveredDomains": report.uncovered,
    }
