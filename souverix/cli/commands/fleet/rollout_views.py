"""Prints a rollout's status: wave progress bars, the disruption budget by domain, and the remaining nodes."""

from collections.abc import Sequence

from souverix.cli.output.times import format_age, format_time
from souverix.cli.results import Columns, enum_cell, format_row, scoped_id, show_table
from souverix.cli.session import Session
from souverix.client.rollouts import (
    count_updated_nodes,
    count_wave_nodes,
    describe_exception_scope,
    describe_local_stop,
    describe_normal_progress,
    describe_not_updated,
    disconnected_domain_warnings,
    get_active_exceptions,
    is_job,
    list_other_stops,
    list_problems,
)
from souverix.formatting import format_count
from souverix.v1 import advice_pb2, rollout_pb2

BAR_WIDTH = 20

#: Maps column headings to `RolloutWaveCounts` fields. A column is hidden if all its counts are zero.
WAVE_COLUMNS = {
    "READY": "ready",
    "DRAINING": "draining",
    "UPDATING": "updating",
    "SOAKING": "soaking",
    "FAILED": "failed",
    "SILENT": "silent",
    "STUCK": "stuck",
    "DEFERRED": "deferred",
    "UNAPPLIED": "unapplied",
    "OVERRIDDEN": "overridden",
    "BLOCKED": "blocked",
}
DOMAIN_COLUMNS: Columns = {
    "DOMAIN": "domain",
    "GRANTED": "granted",
    "RETURNED": "returned",
    "IN USE": "used",
    "SILENT": "silent",
    "NEEDED": "needed",
    "FLAGS": lambda domain: "unreachable" if domain.unreachable else "",
}
SITE_COLUMNS: Columns = {
    "AIR-GAPPED SITE": "domain",
    "REVISION": "revision",
    "LAST KNOWN STATE": lambda site: enum_cell(site, "state") if site.state else "UNKNOWN",
    "SINCE": lambda site: format_age(site.state_time) if site.state else "",
    "UPDATED": lambda site: _format_progress(site.nodes),
    "LAST PASSED": "passed_revision",
    "REASON": "reason",
    "NEXT BUNDLE": "delivery",
}
NODE_COLUMNS: Columns = {
    "NODE": "node",
    "DOMAIN": "domain",
    "WAVE": "wave",
    "STATE": lambda node: node.state.upper(),
    "REASON": "reason",
}


def show_rollout(session: Session, rollout: rollout_pb2.Rollout) -> None:
    """Prints a rollout's state and the progress of its waves."""
    output = session.output
    subject = rollout.summary
    if not is_job(rollout):
        subject = f"revision {rollout.revision}" + (f" ({subject})" if subject else "")
    title = scoped_id(rollout) + (rollout.share_domain and f" in {rollout.share_domain}")
    output.line(title, subject, enum_cell(rollout, "state"), *filter(None, [rollout.reason]))
    if rollout.awaits_approval:
        approve_flag = "--job" if is_job(rollout) else f"--revision {rollout.revision}"
        output.note(
            "a user other than the author must approve this rollout: souverixctl rollout approve "
            f"{scoped_id(rollout)} {approve_flag}"
        )
    elif rollout.approver:
        output.note(f"approved by {rollout.approver}")
    for stop in list_other_stops(rollout):
        output.note(describe_local_stop(stop))
    for exception in get_active_exceptions(rollout):
        output.note(
            f"{exception.principal} granted an exception from {describe_exception_scope(exception)} in "
            f"{exception.domain} until {format_time(exception.expire_time)}: {exception.reason}"
        )
    if not (is_job(rollout) or rollout.HasField("strategy")) and rollout.state == rollout_pb2.ROLLOUT_STATE_PAUSED:
        scope = f" --in {rollout.share_domain}" if rollout.share_domain else ""
        output.note(f"to continue, fix the policy, or run `souverixctl rollout resume {scoped_id(rollout)}{scope}`")
    elif not (is_job(rollout) or rollout.HasField("strategy")):
        output.note(
            "the policy has no rollout strategy, so each node is updated as soon as it is connected and "
            "may change; use `get drift` to find out-of-date nodes"
        )
    if not count_wave_nodes(*rollout.waves):
        return
    if not is_job(rollout) and rollout.target_revision not in ("", rollout.revision):
        output.line(f"progress toward revision {rollout.target_revision}:")
    columns = {
        heading: field
        for heading, field in WAVE_COLUMNS.items()
        if any(getattr(counts, field) for counts in rollout.waves)
    }
    rows = [
        (
            _format_wave_name(rollout.strategy, index),
            _draw_progress_bar(counts),
            *(str(getattr(counts, field) or "") for field in columns.values()),
        )
        for index, counts in enumerate(rollout.waves)
    ]
    output.table(("WAVE", "UPDATED", *columns), rows, "")
    totals = (
        f"updated: {format_rollout_progress(rollout)}",
        describe_not_updated(rollout.waves),
        f"{rollout.used} unavailable (limit {rollout.budget})",
    )
    output.note("; ".join(filter(None, totals)))


def show_rollout_details(
    session: Session, rollout: rollout_pb2.Rollout, report: rollout_pb2.ExplainRolloutResponse, limit: int
) -> None:
    """Prints the rollout's safety assessment, the `limit` domains with the largest disruption budgets, and the nodes
    that have not been updated yet.
    """
    output = session.output
    if report.advice:
        output.line()
        # `show_rollout` has printed the rollout's own reason, which only the advice UNSAFE must not go without.
        shown_reason = "" if report.advice == advice_pb2.ADVICE_UNSAFE else rollout.reason
        reasons = [*list_problems(rollout, report), *(reason for reason in report.reasons if reason != shown_reason)]
        headline = describe_normal_progress(rollout, report) or enum_cell(report, "advice")
        output.line(headline, *filter(None, ["; ".join(reasons)]))
    if len(report.domains) > 1:
        output.line()
        _show_domains(session, report.domains, limit)
    if report.sites:
        output.line()
        show_table(session, SITE_COLUMNS, report.sites[:limit])
    if report.nodes:
        output.line()
        show_table(session, NODE_COLUMNS, report.nodes)
    omitted_counts = {
        "domain": len(report.domains) - limit,
        "site": len(report.sites) - limit,
        "node": report.node_count - len(report.nodes),
    }
    if omitted_parts := [format_count(number, f"more {noun}") for noun, number in omitted_counts.items() if number > 0]:
        output.note(f"{' and '.join(omitted_parts)} not shown; raise --limit")
    for note in (*report.warnings, *disconnected_domain_warnings(report.domains)):
        output.warn(note)


def format_rollout_progress(rollout: rollout_pb2.Rollout) -> str:
    """Formats updated and total node counts, such as "3/5". Returns an empty string if there are no nodes."""
    return _format_progress(*rollout.waves)


def _format_progress(*waves: rollout_pb2.RolloutWaveCounts) -> str:
    nodes = count_wave_nodes(*waves)
    return f"{count_updated_nodes(*waves)}/{nodes}" if nodes else ""


def _show_domains(session: Session, domains: Sequence[rollout_pb2.RolloutDomain], limit: int) -> None:
    """Prints an indented tree of the `limit` domains that hold the largest part of the disruption budget."""
    largest_first = sorted(domains, key=lambda domain: domain.returned - domain.granted)
    visible_domains = {domain.domain for domain in largest_first[:limit]}
    rows, depths = [], dict[str, int]()
    for budget in domains:
        depth = depths[budget.domain] = depths.get(budget.parent, -1) + 1
        if budget.domain in visible_domains:
            rows.append(("  " * depth + budget.domain, *format_row(DOMAIN_COLUMNS, budget)[1:]))
    session.output.table(tuple(DOMAIN_COLUMNS), rows, "")


def _format_wave_name(strategy: rollout_pb2.RolloutStrategy, index: int) -> str:
    waves = strategy.waves
    name = waves[index].name if index < len(waves) else "others" if waves else ""
    return f"{index + 1} {name}".strip()


def _draw_progress_bar(counts: rollout_pb2.RolloutWaveCounts) -> str:
    """Draws a progress bar for a wave, such as "█████░░░░░ 50%"."""
    updated_count, total_count = count_updated_nodes(counts), count_wave_nodes(counts)
    filled_width = BAR_WIDTH * updated_count // total_count if total_count else 0
    percent_suffix = f" {100 * updated_count // total_count}%" if total_count else ""
    return f"{'█' * filled_width}{'░' * (BAR_WIDTH - filled_width)}{percent_suffix}"
