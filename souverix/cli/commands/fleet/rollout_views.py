"""Prints a rollout's status: waves as bars, the budget as a tree of domains, and the nodes that are not updated."""

from __future__ import annotations

from collections.abc import Sequence

from souverix.cli.results import Columns, cells, scoped_id, show_table, word
from souverix.cli.session import Session
from souverix.client.rollouts import cut_off_notes, is_job, nodes_in, not_updated_in, updated_in
from souverix.formatting import counted
from souverix.v1 import rollout_pb2

BAR_WIDTH = 20

#: The fields of `RolloutWaveCounts` by heading. A column is shown only if it counts a node.
WAVE_COLUMNS = {
    "READY": "ready",
    "UPDATING": "updating",
    "SOAKING": "soaking",
    "FAILED": "failed",
    "SILENT": "silent",
    "STUCK": "stuck",
    "AWAY": "deferred",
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
    "MARKS": lambda domain: "unreachable" if domain.unreachable else "",
}
NODE_COLUMNS: Columns = {
    "NODE": "node",
    "DOMAIN": "domain",
    "WAVE": "wave",
    "STATE": lambda node: "AWAY" if node.state == "deferred" else node.state.upper(),
    "REASON": "reason",
}


def show_rollout(session: Session, rollout: rollout_pb2.Rollout) -> None:
    """Prints a rollout's state and the progress of its waves."""
    output = session.output
    subject = rollout.summary
    if not is_job(rollout):
        subject = f"revision {rollout.revision}" + (f" ({subject})" if subject else "")
    output.line(
        scoped_id(rollout), subject, word(rollout, "state"), *filter(None, [rollout.reason])
    )
    if rollout.awaits_approval:
        which = "--job" if is_job(rollout) else f"--revision {rollout.revision}"
        output.note(
            f"another user must approve it: souverixctl rollout approve {scoped_id(rollout)} {which}"
        )
    elif rollout.approver:
        output.note(f"approved by {rollout.approver}")
    if not (is_job(rollout) or rollout.HasField("strategy")):
        output.note(
            "the policy has no strategy, so nodes get it only by drift correction or `command apply-desired`;"
            " `get drift` shows those that differ"
        )
    if not nodes_in(*rollout.waves):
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
            _wave_name(rollout.strategy, index),
            _bar(counts),
            *(str(getattr(counts, field) or "") for field in columns.values()),
        )
        for index, counts in enumerate(rollout.waves)
    ]
    output.table(("WAVE", "UPDATED", *columns), rows, "")
    totals = (
        f"updated: {updated_share(rollout)}",
        not_updated_in(rollout.waves),
        f"{rollout.used} unavailable (limit {rollout.budget})",
    )
    output.note("; ".join(filter(None, totals)))


def show_details(session: Session, report: rollout_pb2.ExplainRolloutResponse, limit: int) -> None:
    """Prints the verdict, the `limit` domains that hold most slots, and the nodes that are not updated."""
    output = session.output
    if report.advice:
        output.line()
        output.line(word(report, "advice"), "; ".join(report.reasons))
    if len(report.domains) > 1:
        output.line()
        _show_domains(session, report.domains, limit)
    if report.nodes:
        output.line()
        show_table(session, NODE_COLUMNS, report.nodes)
    omitted = {"domain": len(report.domains) - limit, "node": report.node_count - len(report.nodes)}
    if more := [counted(number, f"more {noun}") for noun, number in omitted.items() if number > 0]:
        output.note(f"{' and '.join(more)} not shown; raise --limit")
    for note in (*report.warnings, *cut_off_notes(report.domains)):
        output.warn(note)


def updated_share(rollout: rollout_pb2.Rollout) -> str:
    """Returns the share of nodes that are up to date, such as "3/5", or an empty string if there are no nodes."""
    nodes = nodes_in(*rollout.waves)
    return f"{updated_in(*rollout.waves)}/{nodes}" if nodes else ""


def _show_domains(
    session: Session, domains: Sequence[rollout_pb2.RolloutDomain], limit: int
) -> None:
    busiest = sorted(domains, key=lambda each: each.returned - each.granted)
    shown = {each.domain for each in busiest[:limit]}
    rows, depths = [], dict[str, int]()
    for each in domains:
        depth = depths[each.domain] = depths.get(each.parent, -1) + 1
        if each.domain in shown:
            rows.append(("  " * depth + each.domain, *cells(DOMAIN_COLUMNS, each)[1:]))
    session.output.table(tuple(DOMAIN_COLUMNS), rows, "")


def _wave_name(strategy: rollout_pb2.RolloutStrategy, index: int) -> str:
    waves = strategy.waves
    name = waves[index].name if index < len(waves) else "others" if waves else ""
    return f"{index + 1} {name}".strip()


def _bar(counts: rollout_pb2.RolloutWaveCounts) -> str:
    """Draws the share of updated nodes, such as "█████░░░░░ 50%"."""
    updated, nodes = updated_in(counts), nodes_in(counts)
    filled = BAR_WIDTH * updated // nodes if nodes else 0
    share = f" {100 * updated // nodes}%" if nodes else ""
    return f"{'█' * filled}{'░' * (BAR_WIDTH - filled)}{share}"
