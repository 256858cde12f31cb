"""Shows rollouts: waves as bars, the budget as a tree of domains, and nodes that are not updated."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from souverix.cli.output.times import seconds_of
from souverix.cli.results import Columns, cells, scoped_id, show_table, word
from souverix.cli.session import Session
from souverix.client.rollouts import (
    cut_off_notes,
    describe_update,
    nodes_in,
    not_updated_in,
    vulnerability_lines,
    without_pending,
)
from souverix.formatting import counted, format_duration
from souverix.v1 import rollout_pb2

#: Characters of a full bar.
BAR_WIDTH = 20

#: Domains and nodes that `status` shows.
FEW = 10

#: Columns of the waves, besides their names and bars.
WAVES = {
    "READY": "ready",
    "UPDATING": "updating",
    "SOAKING": "soaking",
    "FAILED": "failed",
    "SILENT": "silent",
    "STUCK": "stuck",
    "AWAY": "deferred",
}

#: Further columns, which are shown if they have nodes.
LEFT_OUT = {"SKIPPED": "skipped", "SUPERSEDED": "superseded"}
_ALL = {"UPDATED": "succeeded", **WAVES, **LEFT_OUT}

#: The budget for unavailable nodes, by domain.
DOMAIN_COLUMNS: Columns = {
    "DOMAIN": "domain",
    "GRANTED": "granted.unavailable",
    "RETURNED": "returned.unavailable",
    "IN USE": "used.unavailable",
    "SILENT": "silent",
    "LACKING": "lacking.unavailable",
    "MARKS": lambda domain: "unreachable" if domain.unreachable else "",
}
PLANNED: Columns = {"DOMAIN": "domain", "READY": "ready", "AWAY": "deferred"}
NODE_COLUMNS: Columns = {
    "NODE": "node",
    "DOMAIN": "domain",
    "WAVE": "wave",
    "STATE": lambda node: "AWAY" if node.state == "deferred" else node.state.upper(),
    "REASON": "reason",
}


def show_plan(
    session: Session, spec: rollout_pb2.RolloutSpec, plan: rollout_pb2.PlanRolloutResponse
) -> None:
    """Prints which nodes a rollout would update, and what would stop it."""
    shown = ["READY", "AWAY"]
    shown += [h for h, f in _ALL.items() if h not in shown and _has_nodes(plan.waves, f)]
    rows = [
        (name, *(str(getattr(counts, _ALL[heading])) for heading in shown))
        for name, counts in _named(spec, plan.waves)
    ]
    session.output.table(("WAVE", *shown), rows, "")
    session.output.line()
    show_table(session, PLANNED, plan.domains, "no node is to be updated")
    nodes = sum(domain.ready + domain.deferred for domain in plan.domains)
    time = format_duration(seconds_of(plan.shortest_time))
    session.output.note(
        f"{counted(nodes, 'node')}; about {time}, going by their earlier updates (10m for a node that has had none)"
    )
    for change in plan.vulnerability_changes:
        where = f" on {counted(change.nodes, 'node')}" if change.to_version else ""
        feeds = f", by advisories up to {change.feed_time.ToJsonString()[:10]}" * change.HasField(
            "feed_time"
        )
        session.output.line()
        session.output.line(f"Vulnerabilities, {describe_update(change)}{where}{feeds}:")
        for line in vulnerability_lines(change):
            session.output.line(f"  {line}")
    for obstacle in plan.obstacles:
        session.output.warn(f"it would stop: {obstacle}")
    show_warnings(session, plan.warnings)


def show_warnings(session: Session, warnings: Iterable[str]) -> None:
    """Prints important notes."""
    for warning in warnings:
        session.output.warn(warning)


def _has_nodes(waves: Iterable[rollout_pb2.RolloutWaveCounts], field: str) -> bool:
    return any(getattr(counts, field) for counts in waves)


def show_reasons(session: Session, reply: rollout_pb2.ExplainRolloutResponse) -> None:
    """Prints whether it is safe to go on with a rollout, and why nodes are not updated."""
    session.output.line(word(reply, "advice"), "; ".join(reply.reasons))
    _show_domains(session, reply.domains)
    show_table(session, NODE_COLUMNS, reply.nodes, without_pending(reply))
    if reply.node_count > len(reply.nodes):
        session.output.note(f"{reply.node_count - len(reply.nodes)} more nodes are not updated")
    show_warnings(session, cut_off_notes(reply.domains))


def _named(
    spec: rollout_pb2.RolloutSpec, waves: Iterable[rollout_pb2.RolloutWaveCounts]
) -> Iterator[tuple[str, rollout_pb2.RolloutWaveCounts]]:
    """Yields the counts of each wave with the name that people see."""
    names = [wave.name for wave in spec.waves]
    for number, counts in enumerate(waves):
        name = names[number] if number < len(names) else "others" if names else ""
        yield f"{number + 1} {name}".strip(), counts


def show_rollout(session: Session, rollout: rollout_pb2.Rollout) -> None:
    """Prints how far a rollout is."""
    output = session.output
    output.line(scoped_id(rollout), word(rollout, "state"), rollout.reason)
    if rollout.awaits_approval:
        command = f"souverixctl rollout approve {scoped_id(rollout)} --etag {rollout.etag}"
        output.note(f"it awaits the approval of a person who has not written it: {command}")
    elif rollout.approver:
        output.note(f"approved by {rollout.approver}")
    columns = WAVES | {
        h: field for h, field in LEFT_OUT.items() if _has_nodes(rollout.waves, field)
    }
    rows: list[tuple[str, ...]] = []
    for wave, counts in _named(rollout.spec, rollout.waves):
        numbers = [str(getattr(counts, field) or "") for field in columns.values()]
        rows.append((wave, _bar(counts), *numbers))
    output.table(("WAVE", "UPDATED", *columns), rows, "no node was counted yet")
    if others := not_updated_in(rollout.waves):
        output.note(f"updated: {updated_share(rollout)}; {others}")
    used, budget = rollout.used, rollout.budget
    in_progress = sum(wave.updating + wave.soaking for wave in rollout.waves)
    failed = sum(wave.failed for wave in rollout.waves)
    output.note(
        f"{in_progress} in progress, {failed} failed (limit {budget.failures});"
        f" {used.unavailable} unavailable (limit {budget.unavailable})"
    )


def show_details(session: Session, reply: rollout_pb2.ExplainRolloutResponse) -> None:
    """Prints the domains with most nodes in an update, and the first nodes that are not updated."""
    session.output.line()
    top = [each for each in reply.domains if _depth(each, reply.domains) < 2]
    busiest = sorted(top, key=lambda domain: -domain.used.unavailable)[:FEW]
    _show_domains(session, [each for each in top if each in busiest])
    if reply.nodes:
        session.output.line()
        show_table(session, NODE_COLUMNS, reply.nodes)
    omitted = {
        "domain": len(reply.domains) - len(busiest),
        "node": reply.node_count - len(reply.nodes),
    }
    if more := [counted(number, f"more {noun}") for noun, number in omitted.items() if number]:
        session.output.note(f"{', '.join(more)}: see `rollout explain`")
    show_warnings(session, cut_off_notes(reply.domains))


def _show_domains(session: Session, domains: Sequence[rollout_pb2.RolloutDomain]) -> None:
    """Prints the budget as a tree."""
    rows = []
    for domain in domains:
        _, *numbers = cells(DOMAIN_COLUMNS, domain)
        rows.append(("  " * _depth(domain, domains) + domain.domain, *numbers))
    session.output.table(tuple(DOMAIN_COLUMNS), rows, "no domain takes part yet")


def _depth(domain: rollout_pb2.RolloutDomain, domains: Sequence[rollout_pb2.RolloutDomain]) -> int:
    """Returns how many domains are above one."""
    parents = {each.domain: each.parent for each in domains}
    depth, parent = 0, domain.parent
    while parent:
        depth, parent = depth + 1, parents.get(parent, "")
    return depth


def updated_share(rollout: rollout_pb2.Rollout) -> str:
    """Returns how many of a rollout's nodes are updated, such as "3/5"; empty if none is counted."""
    nodes = nodes_in(*rollout.waves)
    return f"{sum(wave.succeeded for wave in rollout.waves)}/{nodes}" if nodes else ""


def _bar(counts: rollout_pb2.RolloutWaveCounts) -> str:
    """Draws the share of updated nodes, such as "█████░░░░░ 50%"."""
    nodes = nodes_in(counts)
    filled = BAR_WIDTH * counts.succeeded // nodes if nodes else 0
    share = f" {100 * counts.succeeded // nodes}%" if nodes else ""
    return f"{'█' * filled}{'░' * (BAR_WIDTH - filled)}{share}"
