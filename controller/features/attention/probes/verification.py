"""Detects a parent or child whose state differs from this controller's, and such mismatches further downstream."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.features.attention.state_check import CheckContext, domain_check
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import StateMismatch
from controller.fleet.state_view import committed_state, is_retired
from controller.fleet.twin.hops import has_recorded_mismatch, hops_between
from federation.events.aspects import CHILD_VERIFICATION
from souverix.v1 import attention_pb2

#: Number of domains that an item names.
MAX_NAMED_DOMAINS = 5

STATE_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_STATE_MISMATCH,
    weight=25,
    title="The state of {id} differs from its peer's",
    group_title="{count} peers of {domain} have a different state",
    group_next_step="get controllers",
    has_start_time=False,
    from_log=False,
)


@probe(leader_only=True)
def probe_state_mismatches(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each peer whose state differed at the last comparison."""
    for peer, domains, has_different_events in context.signals.read(StateMismatch):
        names = ", ".join(domains[:MAX_NAMED_DOMAINS])
        if len(domains) > MAX_NAMED_DOMAINS:
            names += f" and {len(domains) - MAX_NAMED_DOMAINS} more"
        cause = (
            "they have applied different events after a complete sync. Compare `souverixctl get streams` on both"
            if has_different_events
            else "the same events gave different values"
        )
        yield Condition(
            STATE_MISMATCH,
            context.domain,
            f"controllers/{peer}",
            Severity.CRITICAL,
            context.now_ms,
            f"{context.controller} and {peer} disagree about {names}: {cause}. Either side can be wrong; to "
            "rebuild a controller's state from its own log, run `souverixctl federation replay-log ID` there",
            f"souverixctl federation diff-state {peer}",
        )


@domain_check(CHILD_VERIFICATION)
def check_downstream_mismatch(context: CheckContext, domain: str) -> CheckResult:
    """Repeats the item of a downstream parent that disagrees with the controller of `domain`.

    Point-in-time views omit the item, because they cannot show this controller's own mismatches.
    """
    state = committed_state(context.state_view)
    if context.state_view is not state or is_retired(state, domain):
        return CheckResult()
    hops = hops_between(state.authority, context.own_domain, domain)
    if len(hops) < 2 or (hop := hops[-1]).domain != domain or not has_recorded_mismatch(state, hop):
        return CheckResult()
    condition = Condition(
        STATE_MISMATCH,
        hops[-2].domain,
        f"controllers/{hop.far}",
        Severity.CRITICAL,
        context.now_ms,
        f"{hop.near} and {hop.far} disagree about their state. Either side can be wrong; connect to "
        f"{hop.near} to list the resources that differ",
        f"souverixctl federation diff-state {hop.far}",
    )
    return CheckResult((condition,))
