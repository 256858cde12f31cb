"""Commands that list a domain's outages and show the decisions made on both sides of the partition."""

from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation import conflicts
from souverix.cli.commands.federation.audit import format_audit_changes
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import format_time, time_ago
from souverix.cli.requests import apply_options
from souverix.cli.results import Columns, present, show_table
from souverix.cli.session import Session
from souverix.formatting import enum_field_name, format_duration
from souverix.settings.options import option
from souverix.v1 import outage_pb2


def _format_start(outage: outage_pb2.Outage) -> str:
    return format_time(outage.start_time) if outage.HasField("start_time") else "unknown"


def _format_end(outage: outage_pb2.Outage) -> str:
    return format_time(outage.end_time) if outage.HasField("end_time") else "ongoing"


def _format_outage_duration(outage: outage_pb2.Outage) -> str:
    start_ms, end_ms = outage.start_time.ToMilliseconds(), outage.end_time.ToMilliseconds()
    return format_duration((end_ms - start_ms) / 1000) if 0 < start_ms <= end_ms else ""


COLUMNS: Columns = {
    Key("START"): _format_start,
    "END": _format_end,
    "DURATION": _format_outage_duration,
    "PLANNED": lambda outage: "yes" if outage.planned else "no",
    Minor("CONTROLLER"): "controller",
    Minor("PARENT"): "parent_controller",
}

domain_argument = options.name_argument("domains/*", "DOMAIN", "get domains")


@verbs.get.command("outages")
@domain_argument
@option("--unplanned", "Exclude the expected gaps between periodic syncs.")
@listing.options(outage_pb2.ListOutagesRequest, limit=100)
def list_outages(session: Session, **option_values: Any) -> None:
    """List the periods when a domain was disconnected from its parent, newest first.

    \b
    souverixctl get outages edge-zone-a1
    """
    request = outage_pb2.ListOutagesRequest()
    reply = listing.send_list(session, request, option_values, COLUMNS, "no outages recorded on this controller")
    for gap in dict.fromkeys(reply.gaps):
        session.output.warn(gap)


@verbs.describe.command("outage")
@domain_argument
@option(
    "--started-before TIME",
    "Show the last outage that started at or before this time: 2026-02-27T03:45:00Z, or a relative "
    "duration such as 3d. Default: the most recent outage.",
    "time",
    type=time_ago,
)
@option("--limit N", "Maximum number of decisions to show; 0 means all.", type=click.IntRange(min=0), default=1000)
def describe_outage(session: Session, **option_values: Any) -> None:
    """Show the decisions made on both sides during an outage, with the resulting conflicts and pending work.

    \b
    souverixctl describe outage edge-zone-a1
    souverixctl describe outage edge-zone-a1 --started-before 3d
    """
    request = outage_pb2.ExplainOutageRequest()
    apply_options(request, option_values)
    report = listing.fetch_list(session, request, option_values["limit"])
    report.gaps[:] = list(dict.fromkeys(report.gaps))  # Deduplicate across pages.
    present(session, report, lambda: _show_report(session, report))


def _show_report(session: Session, report: outage_pb2.ExplainOutageResponse) -> None:
    print_line, outage, consequences = session.output.line, report.outage, report.consequences
    is_complete = not (report.gaps or report.next_page_token)

    def print_heading(text: str, items: object) -> None:
        print_line()
        print_line(f"{text}:" if items else f"{text}: {'none' if is_complete else 'none known'}")

    print_line(f"{outage.controller} disconnected from {outage.parent_controller}")
    print_line(f"start: {_format_start(outage)}", f"end: {_format_end(outage)}")
    for gap in report.gaps:
        print_line(f"incomplete: {gap}")
    for is_upstream, side in (
        (False, f"{outage.controller} and its downstream controllers"),
        (True, f"{outage.parent_controller} and its upstream controllers"),
    ):
        decisions = [decision for decision in report.decisions if decision.upstream == is_upstream]
        print_heading(f"Decisions at {side}", decisions)
        for decision in decisions:
            _show_decision(session, decision)
    for heading, is_merged in (("Conflicts", False), ("Automatic merges", True)):
        records = [conflict for conflict in consequences.conflicts if conflict.merged == is_merged]
        print_heading(heading, records)
        if records:
            show_table(session, conflicts.COLUMNS, records)
    print_heading("Unconfirmed writes", consequences.unconfirmed_resources)
    for name in consequences.unconfirmed_resources:
        print_line(f"  {name}")
    print_heading("Undelivered commands", consequences.undelivered_commands)
    for command in consequences.undelivered_commands:
        print_line(f"  {command.name}", command.domain, _format_counts(command.deliveries))
    backlog = (_format_counts(consequences.backlog) or "none") if consequences.HasField("backlog") else "unknown"
    print_line()
    print_line(f"Outgoing backlog: {backlog}")


def _show_decision(session: Session, decision: outage_pb2.OutageDecision) -> None:
    """Prints a change made during an outage, with its author, reason and modified fields."""
    print_line, entry, record = session.output.line, decision.entry, decision.entry.record
    time = format_time(entry.time)
    print_line(f"  {time}", record.principal, f"{record.verb} {record.resource}", f"at {entry.controller}")
    fallback = f"not available on this controller; query {entry.controller}" if decision.derived else "not recorded"
    print_line(f"    reason: {record.justification or record.message or fallback}")
    if decision.status:
        conflict = f" ({decision.conflict})" if decision.conflict else ""
        print_line(f"    status: {enum_field_name(decision, 'status').lower().replace('_', ' ')}{conflict}")
    for text in format_audit_changes(entry):
        print_line(f"    {text}")


def _format_counts(message: Any) -> str:
    return ", ".join(f"{field.name.replace('_', ' ')} {count}" for field, count in message.ListFields())
