"""The audit log: list, watch, export, verify.

The controller verifies its own log. Exports are verified here, by `souverix.formats.bundle.audit`. If a verification
finds an error, the run ends with its own exit code.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation.bundle import fetch_export, read_public_key
from souverix.cli.commands.federation.bundle_inspection import format_chain, not_intact
from souverix.cli.commands.federation.peers import STREAM
from souverix.cli.errors import Incomplete, NotFound, NotIntact
from souverix.cli.listing import send_list
from souverix.cli.options import FILE
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Key, Minor, Wide
from souverix.cli.output.times import day_of, format_time, time_ago
from souverix.cli.requests import fill
from souverix.cli.results import Columns, coloured, columns_of, present, show_table
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, ClientError
from souverix.formats.bundle.audit import AuditReport, ProofStatus, StreamReport, verify_audit
from souverix.formats.bundle.errors import BundleRefused
from souverix.formats.bundle.root_chain import root_keys
from souverix.formatting import counted, enum_field_name
from souverix.settings.options import option
from souverix.v1 import audit_pb2, controller_pb2


def _action(entry: audit_pb2.AuditEntry) -> str:
    """Returns the name of a method without its package. Other actions stay unchanged."""
    service_name, slash, method = entry.record.action.rpartition("/")
    return f"{service_name.rpartition('.')[2]}{slash}{method}"


def _reason(entry: audit_pb2.AuditEntry) -> str:
    record = entry.record
    more = f" (x{record.suppressed_count})" if record.suppressed_count > 1 else ""
    texts = dict.fromkeys(filter(None, (record.reason, record.justification, record.message)))
    return f"{': '.join(texts)}{more}"


def change_texts(entry: audit_pb2.AuditEntry) -> list[str]:
    """Returns the changes of an entry, each as "field: old -> new", and says if some are cut."""
    texts = [
        f"{each.resource} {each.field}".strip()
        + f": {each.old_value or '(none)'} -> {each.new_value or '(none)'}"
        for each in entry.record.changes
        if each.field
    ]
    return [*texts, "(more changes are cut)"] if entry.record.changes_truncated else texts


def _way(entry: audit_pb2.AuditEntry) -> str:
    way = (
        options.plain(enum_field_name(entry.record, "origin")) if entry.record.origin else "unknown"
    )
    return f"{way.removeprefix('declared-')} (declared)" if way.startswith("declared-") else way


def _format_entry_time(entry: audit_pb2.AuditEntry) -> str:
    """Always includes milliseconds, so that the table's layout does not depend on the time of an entry."""
    return entry.time.ToDatetime().isoformat(timespec="milliseconds") + "Z"


COLUMNS: Columns = {
    "TIME": _format_entry_time,
    "WHO": "record.principal",
    "ACTION": lambda entry: entry.record.verb or _action(entry),
    **columns_of("record.resource", "record.outcome"),
    "ORIGIN": _way,
    Wide("METHOD"): _action,
    Minor("FROM"): "record.source",
    Minor("DOMAIN"): "domain",
    Key("AT"): lambda entry: f"{entry.controller}:{entry.sequence}",
    "REASON": _reason,
    "CHANGES": lambda entry: "; ".join(change_texts(entry)),
}


def _verdict(verdict: audit_pb2.StreamVerdict) -> str:
    if verdict.intact:
        return "intact"
    return "incomplete" if verdict.HasField("gap") and not verdict.error else "faulty"


UNAUDITED_WRITES: Columns = {
    "TIME": lambda write: format_time(write.time),
    "WHO": "principal",
    "SUBJECT": "subject",
}
VERDICTS: Columns = {
    "VERDICT": lambda verdict: coloured(_verdict(verdict)),
    **STREAM,
    "EVENTS": "events",
    "REMOVED": "removed_events",
    "CHECKPOINTS": "seals",
    "ERROR": "error",
}

_DESCRIPTIONS = {
    ProofStatus.PROVED: "intact",
    ProofStatus.VOID_AT_END: "void at end",
    ProofStatus.INCOMPLETE: "incomplete",
    ProofStatus.UNPROVED: "unproved",
    ProofStatus.BROKEN: "faulty",
}


def _origin(report: StreamReport) -> str:
    return f"{report.stream.origin.controller}#{report.stream.origin.incarnation}"


EXPORT_COLUMNS: Columns = {
    "VERDICT": lambda report: coloured(_DESCRIPTIONS[report.status]),
    "DOMAIN": lambda report: report.stream.domain,
    "ORIGIN": _origin,
    "LANE": lambda report: report.stream.lane.name.lower(),
    "PROVED": lambda report: f"1 to {report.proved}" if report.proved else "nothing",
    "EVENTS": lambda report: str(report.events),
    "CHECKPOINTS": lambda report: str(report.seals),
    "REASON": lambda report: f"{report.reason}, {report.where}" if report.reason else "",
}

group = Verbs(
    "audit",
    help="Export and verify the audit log.\n\nThe log is signed and hash-chained. `get audit` lists its entries.\n\n"
    "\b\n"
    "souverixctl get audit --by user:alice --limit 20\n"
    "souverixctl audit verify",
)


@verbs.get.command("audit")
@options.scope_options
@option("--by NAME", "Only entries of this principal, such as alice or user:alice.", "principal")
@option(
    "--resource NAME",
    "Only entries about this resource, such as n1, north/radio or policy/north/radio.",
)
@option(
    "--action ACTION",
    "Only entries with this action or method, such as quarantine or UpdatePolicy.",
)
@option(
    "--since TIME",
    "Only entries from this time on: 2026-02-27, 2026-02-27T03:45Z, or a DURATION ago.",
    "start_time",
    type=time_ago,
)
@option("--until TIME", "Only entries before this time.", "end_time", type=time_ago)
@option(
    "--on DAY",
    "Only entries of this day in UTC: a date, today, yesterday, or a weekday for the last one before today.",
    "day",
    type=day_of,
)
@option(
    "--outcome", "Only entries with this outcome.", type=options.EnumChoice(audit_pb2.AuditOutcome)
)
@option(
    "--reason-code CONSTANT",
    "Only entries with this reason, such as UNCONFIRMED: writes in place of a master-of-record that could not be"
    " reached.",
    "reason",
)
@listing.options(audit_pb2.ListAuditEntriesRequest)
def get_audit(session: Session, **given: Any) -> None:
    """List who did what, from which value to which, why, and by which way, newest first.

    A watch shows new entries as they are committed. After a broken connection, none is missing, but some may be
    repeated.

    \b
    souverixctl get audit --outcome denied --limit 20
    souverixctl get audit --resource edge-zone-a1/base --on tuesday
    souverixctl get audit --action quarantine --since 7d -o json
    """
    day = ""
    if given["day"]:
        if given["start_time"] or given["end_time"]:
            raise BadInput("--on cannot be combined with --since or --until", "remove one of them")
        given["start_time"], given["end_time"] = given["day"]
        day = f" on {given['start_time'].ToDatetime():%A, %Y-%m-%d} (UTC)"
    empty_note = f"no audit entries match{day}; if there is a controller above, ask it too"
    request = audit_pb2.ListAuditEntriesRequest()
    if not send_list(session, request, given, COLUMNS, empty_note).entries:
        _check_spelling(session, request)


def _check_spelling(session: Session, asked: audit_pb2.ListAuditEntriesRequest) -> None:
    """Raises `NotFound` for a person or an action that no entry of the domains has. There is no other list of them."""
    for field, column in (("principal", "WHO"), ("action", "ACTION")):
        if not (value := getattr(asked, field)):
            continue
        request = audit_pb2.ListAuditEntriesRequest(
            domain=asked.domain, include_subtree=asked.include_subtree, **{field: value}
        )
        if request == asked or not session.connection.fetch_all(request, 1).entries:
            raise NotFound(
                f"no entry of these domains, at any time, has the {field} {value!r}",
                f"check the spelling against the column {column} of `souverixctl get audit`",
            )


@group.command("export")
@option(
    "--out FILE",
    "The file to write. An existing file is not overwritten.",
    "path",
    required=True,
    type=FILE,
)
@options.reason_of_calls
def export(session: Session, path: Path) -> None:
    """Export the audit log to a file that can be verified offline. It covers the controller's domain and those below.

    The file also contains the events that prove who was allowed to write them: keys, grants, signed checkpoints and
    the federation's bootstrap record. The controller signs the file. Everybody who has the public key of the root can
    verify it.

    \b
    souverixctl audit export --out audit.svxb
    souverixctl audit verify --file audit.svxb --root-key "$(cat root.pub)"
    """
    request = controller_pb2.ExportBundleRequest(for_auditors=True)
    summary, _ = fetch_export(session, request, path.parent, path.name)
    present(
        session, summary, lambda: session.output.line(f"{path}: {counted(summary.events, 'event')}")
    )


@group.command("verify")
@options.scope_options
@option("--all-lanes", "Verify all streams that the controller holds, not only the audit lane.")
@option("--file FILE", "Verify this export here, without a controller.", "path", type=FILE)
@option(
    "--root-key KEY",
    "With --file: public key of a root of the federation, 64 hexadecimal digits.",
    type=read_public_key,
)
@option(
    "--accept-gap ID",
    "Do not fail because of this gap, which a known restore has left. It is still shown. Can be repeated.",
    "accepted_gaps",
    multiple=True,
)
def verify(
    session: Session,
    path: Path | None,
    root_key: bytes | None,
    accepted_gaps: Collection[str],
    **given: Any,
) -> None:
    """Verify the hash chains and signatures of the log, or of an export. The controller reads its log. With --file, the
    export is read here.

    Exit code 0: everything is intact, except for accepted gaps. 8: an error was found, or the verification did not
    finish. 10: no error was found, but a restore has lost audit entries. 1: no stream matches, so nothing was verified.

    \b
    souverixctl audit verify --all-lanes
    souverixctl audit verify --file audit.svxb --root-key "$(cat root.pub)"
    """
    if path is not None:
        if given["domain"] or given["all_lanes"] or not root_key:
            raise BadInput(
                "--file needs --root-key, and cannot be combined with --domain or --all-lanes",
                "add --root-key KEY, and remove --domain and --all-lanes",
            )
        _verify_file(session, path, root_key, accepted_gaps)
        return
    if root_key:
        raise BadInput("--root-key works only with --file", "add --file FILE")
    request = audit_pb2.VerifyAuditRequest()
    fill(request, given)
    verdicts: list[audit_pb2.StreamVerdict] = []
    summary: audit_pb2.VerifySummary | None = None
    with session.output.progress() as progress:
        task = progress.add_task("reading the log", total=None)
        for reply in session.connection.stream(request):
            step = reply.WhichOneof("step")
            if step == "progress":
                reported = reply.progress
                progress.update(
                    task, total=reported.commits_total or None, completed=reported.commits_read
                )
            elif step == "stream":
                verdicts.append(reply.stream)
            elif step == "summary":
                summary = reply.summary
    _present_verdicts(session, verdicts, summary)
    if summary is None:
        raise NotIntact("the verification ended without a summary", "run it again")
    faulty = max(summary.corrupt_streams, sum(_verdict(each) == "faulty" for each in verdicts))
    if faulty:
        raise NotIntact(
            f"{faulty} of {counted(summary.streams, 'stream')} not intact",
            "keep this log as evidence, and compare it with the same streams at the parent controller",
        )
    _check_gaps(session, [each.gap for each in verdicts if each.HasField("gap")], accepted_gaps)
    if not summary.streams:
        raise ClientError(
            "nothing was verified: no stream matches", "see `souverixctl get streams`"
        )


def _check_gaps(
    session: Session, gaps: Sequence[audit_pb2.AuditGap], accepted: Collection[str]
) -> None:
    """Shows the writes in each gap. Raises `Incomplete` unless all gaps are accepted."""
    if session.output.is_table:
        for gap in gaps:
            session.output.line(
                f"gap {gap.id}: no audit entries for {counted(gap.write_count, 'write')} in {gap.domain},"
                f" from {format_time(gap.start_time)} to {format_time(gap.end_time)}"
            )
            show_table(session, UNAUDITED_WRITES, gap.writes, "no writes")
    if unaccepted := sorted({gap.id for gap in gaps}.difference(accepted)):
        flags = " ".join(f"--accept-gap {gap_id}" for gap_id in unaccepted)
        raise Incomplete(
            "the audit log is incomplete: a restore recovered writes without their audit entries",
            f"check that the restore was authorized and review the writes, then verify with {flags}",
        )


def _present_verdicts(
    session: Session,
    verdicts: Iterable[audit_pb2.StreamVerdict],
    summary: audit_pb2.VerifySummary | None,
) -> None:
    if not session.output.is_table:
        document: dict[str, object] = {"streams": [as_document(each) for each in verdicts]}
        if summary is not None:
            document["summary"] = as_document(summary)
        session.output.document(document)
        return
    show_table(session, VERDICTS, verdicts, "no streams")
    if summary is not None:
        incomplete = (
            f", {summary.incomplete_streams} incomplete" if summary.incomplete_streams else ""
        )
        session.output.line(
            f"{counted(summary.streams, 'stream')}, {counted(summary.events, 'event')},"
            f" {summary.corrupt_streams} faulty{incomplete}; head {summary.head_hash or '-'}"
        )


def _verify_file(
    session: Session, path: Path, root_key: bytes, accepted_gaps: Collection[str]
) -> None:
    """Verifies an export, and shows what it proves. Raises NotIntact and ClientError."""
    with path.open("rb") as file, session.output.progress() as progress:
        task = progress.add_task("audit events", total=None)
        try:
            report = verify_audit(file, root_key, lambda n: progress.advance(task, n))
        except BundleRefused as error:
            raise not_intact(path, error) from error
    if session.output.is_table:
        _show(session, path, report)
    else:
        session.output.document(_document(report))
    fault = report.first_fault
    if fault is not None:
        stream = fault.stream
        raise NotIntact(
            f"{path}: {stream.lane.name.lower()} of {stream.domain} by {stream.origin.controller}: {fault.reason},"
            f" {fault.where}",
            "keep the file as evidence; export the log again, also at the parent controller, and compare",
        )
    _check_gaps(session, report.gaps, accepted_gaps)
    if not any(each.stream.lane.name == "AUDIT" for each in report.streams):
        raise ClientError(
            f"{path} contains no audit events", "export the log at another controller"
        )


def _show(session: Session, path: Path, report: AuditReport) -> None:
    show_table(session, EXPORT_COLUMNS, report.streams, "no streams")
    session.output.line(
        f"{path}: exported by {report.manifest.exporter} ({report.manifest.exporter_domain}) at"
        f" {format_time(report.manifest.create_time)}, with the log that it held then"
    )
    if report.manifest.root_chain:
        session.output.line(format_chain(report.manifest))
    if report.uncovered:
        session.output.line(
            f"not covered, because there are no audit events from: {', '.join(report.uncovered)}"
        )


def _document(report: AuditReport) -> dict[str, object]:
    return {
        "exporter": report.manifest.exporter,
        "exporterDomain": report.manifest.exporter_domain,
        "createTime": report.manifest.create_time.ToJsonString(),
        "streams": [
            {
                "domain": each.stream.domain,
                "controller": each.stream.origin.controller,
                "incarnation": each.stream.origin.incarnation,
                "lane": each.stream.lane.name.lower(),
                "status": each.status.value,
                "firstSequence": 1,
                "provedSequence": each.proved,
                "events": each.events,
                "seals": each.seals,
                "reason": each.reason,
                "where": each.where,
            }
            for each in report.streams
        ],
        "gaps": [as_document(gap) for gap in report.gaps],
        "roots": root_keys(report.manifest.root_chain),
        "uncoveredDomains": report.uncovered,
    }
