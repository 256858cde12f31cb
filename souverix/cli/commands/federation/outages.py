"""The outages of a domain, and what both sides decided during one."""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation import conflicts
from souverix.cli.commands.federation.audit import change_texts
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import format_time, time_ago
from souverix.cli.requests import fill
from souverix.cli.results import Columns, present, show_table
from souverix.cli.session import Session
from souverix.formatting import format_duration
from souverix.settings.options import option
from souverix.v1 import outage_pb2


def _start(outage: outage_pb2.Outage) -> str:
    return format_time(outage.start_time) if outage.HasField("start_time") else "unknown"


def _end(outage: outage_pb2.Outage) -> str:
    return format_time(outage.end_time) if outage.HasField("end_time") else "ongoing"


def _duration(outage: outage_pb2.Outage) -> str:
    start_ms, end_ms = outage.start_time.ToMilliseconds(), outage.end_time.ToMilliseconds()
    return format_duration((end_ms - start_ms) / 1000) if 0 < start_ms <= end_ms else ""


COLUMNS: Columns = {
    Key("START"): _start,
    "END": _end,
    "DURATION": _duration,
    "PLANNED": lambda outage: "yes" if outage.planned else "no",
    Minor("CONTROLLER"): "controller",
    Minor("PARENT"): "parent_controller",
}

domain_argument = options.name_argument("domains/*", "DOMAIN", "get domains")


@verbs.get.command("outages")
@domain_argument
@option("--unplanned", "Leave out the times between periodic syncs that were on time.")
@listing.options(outage_pb2.ListOutagesRequest, limit=100)
def list_outages(session: Session, **given: Any) -> None:
    """List the times in which a domain was apart from its parent, newest first.

    \b
    souverixctl get outages edge-zone-a1
    """
    request = outage_pb2.ListOutagesRequest()
    reply = listing.send_list(session, request, given, COLUMNS, "no outage is known here")
    for gap in dict.fromkeys(reply.gaps):
        session.output.warn(gap)


@verbs.describe.command("outage")
@domain_argument
@option(
    "--started-before TIME",
    "The last outage that began by this time: 2026-02-27T03:45:00Z, or a DURATION ago. Default: the latest.",
    "time",
    type=time_ago,
)
@option(
    "--limit N",
    "Maximum number of decisions; 0 means all.",
    type=click.IntRange(min=0),
    default=1000,
)
def describe_outage(session: Session, **given: Any) -> None:
    """Show what both sides decided during an outage, what conflicted, and what is still open.

    \b
    souverixctl describe outage edge-zone-a1
    souverixctl describe outage edge-zone-a1 --started-before 3d
    """
    request = outage_pb2.ExplainOutageRequest()
    fill(request, given)
    report = listing.fetch_list(session, request, given["limit"])
    report.gaps[:] = list(dict.fromkeys(report.gaps))  # Each page repeats them.
    present(session, report, lambda: _show(session, report))


def _show(session: Session, report: outage_pb2.ExplainOutageResponse) -> None:
    line, outage, after = session.output.line, report.outage, report.consequences
    is_complete = not (report.gaps or report.next_page_token)

    def heading(text: str, items: object) -> None:
        line()
        line(f"{text}:" if items else f"{text}: {'none' if is_complete else 'none known'}")

    line(f"{outage.controller} apart from {outage.parent_controller}")
    line(f"start: {_start(outage)}", f"end: {_end(outage)}")
    for gap in report.gaps:
        line(f"incomplete: {gap}")
    for is_above, side in (
        (False, f"{outage.controller} and below"),
        (True, f"{outage.parent_controller} and above"),
    ):
        decisions = [each for each in report.decisions if each.upstream == is_above]
        heading(f"Decisions at {side}", decisions)
        for each in decisions:
            _show_decision(session, each)
    heading("Conflicts", after.conflicts)
    if after.conflicts:
        show_table(session, conflicts.COLUMNS, after.conflicts)
    heading("Unconfirmed writes", after.unconfirmed_resources)
    for name in after.unconfirmed_resources:
        line(f"  {name}")
    heading("Undelivered commands", after.undelivered_commands)
    for command in after.undelivered_commands:
        line(f"  {command.name}", command.domain, _counts(command.deliveries))
    backlog = (_counts(after.backlog) or "none") if after.HasField("backlog") else "unknown"
    line()
    line(f"Backlog to send from here: {backlog}")


def _show_decision(session: Session, decision: outage_pb2.OutageDecision) -> None:
    line, entry, record = session.output.line, decision.entry, decision.entry.record
    time = format_time(entry.time)
    line(
        f"  {time}", record.principal, f"{record.verb} {record.resource}", f"at {entry.controller}"
    )
    unknown = f"unknown here; ask {entry.controller}" if decision.derived else "not recorded"
    line(f"    why: {record.justification or record.message or unknown}")
    for text in change_texts(entry):
        line(f"    {text}")


def _counts(message: Any) -> str:
    return ", ".join(f"{f.name.replace('_', ' ')} {count}" for f, count in message.ListFields())
