"""Reports the commands and updates that a controller holds because a sync backlog or bundle is incomplete."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.backlog_status import describe_holds, scan_held_work
from controller.fleet.revisions.sites import has_manual_link
from souverix.v1 import attention_pb2

BACKLOG_HELD = AttentionKind(
    attention_pb2.ATTENTION_KIND_BACKLOG_HELD,
    weight=20,
    title="{domain} holds the changes of an incomplete sync",
    group_title="",
    has_start_time=False,
    from_log=False,
)


@probe(cadence=Cadence.SLOW)
def probe_backlog_holds(context: ProbeContext) -> Iterator[Condition | None]:
    """Yields a condition while this controller holds anything for its own nodes."""
    state, names = context.replica.state, set[str]()
    for name in scan_held_work(state):
        if name is None:
            yield None
        else:
            names.add(name)
    if not (description := describe_holds(state, names)):
        return
    link = state.backlog_holds[0].link
    if has_manual_link(state.authority, link):
        remedy = f"Import the rest of the bundle at {link}, or a newer bundle"
    else:
        remedy = f"The hold ends when {link} has received the rest from its parent"
    yield Condition(
        BACKLOG_HELD,
        context.domain,
        f"controllers/{context.controller}",
        Severity.MEDIUM,
        context.now_ms,
        f"{context.controller} {description}. {remedy}. The rest may withdraw these changes; to proceed without it, "
        "lift the hold",
        f"souverixctl command apply-desired --domain {context.domain} --lift-hold --dry-run",
    )
