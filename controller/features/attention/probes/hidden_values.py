"""Reports policies whose files have not described their nodes for days, because a manual declaration hides values."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.audit.changes import truncate_value
from controller.fleet.desired.hidden_values import HiddenValue
from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.fleet.state_view import summarize_names
from controller.fleet.twin.compliance import is_policy
from controller.readmodel.hidden_values import HiddenValueScan
from controller.scheduling.sliced_scan import SLICE_SIZE
from federation.events.aspects import DESIRED_STATE, DRIFT_WAIVER, EXISTENCE, NODE_SPEC, PLACEMENT
from souverix.v1 import attention_pb2

#: How long an emergency change may stay out of the files before it needs attention.
GRACE_PERIOD_MS: Final = 3 * 24 * 3600 * 1000

#: Maximum number of fields, and of policies and nodes, that a message names.
MAX_NAMES: Final = 3

VALUES_HIDDEN = AttentionKind(
    attention_pb2.ATTENTION_KIND_VALUES_HIDDEN,
    weight=3,
    title="Nodes of policy {id} do not get the values in the files",
    group_title="{count} policies in {domain} have nodes that do not get the values in the files",
    group_next_step="get attention --kind values-hidden --domain {domain}",
    from_log=False,
)


@probe(
    cadence=Cadence.SLOW,
    inputs=(*REVISION_ASPECTS, DESIRED_STATE, DRIFT_WAIVER, EXISTENCE, NODE_SPEC, PLACEMENT),
    max_age_ms=600_000,
)
def probe_hidden_values(context: ProbeContext) -> Iterator[Condition | None]:
    """Yields one condition per managed policy. If a policy hides a managed override, that policy gets the condition."""
    state = context.replica.state
    scan = HiddenValueScan(state, context.now_ms)
    for count, _ in enumerate(scan.run(context.replica.nodes.columns, set(state.authority.records)), 1):
        if count % SLICE_SIZE == 0:
            yield None
    values_by_policy: defaultdict[str, list[HiddenValue]] = defaultdict(list)
    for hidden, origin in scan.origins.items():
        if origin.time_ms + GRACE_PERIOD_MS <= context.now_ms:
            values_by_policy[hidden.resource if is_policy(hidden.resource) else hidden.hidden_by].append(hidden)
    for policy, values in values_by_policy.items():
        _, domain, subject = policy.split("/", 2)
        fields = summarize_names(sorted({truncate_value(hidden.path) for hidden in values}), MAX_NAMES)
        sources = summarize_names(sorted({hidden.hidden_by for hidden in values}), MAX_NAMES)
        yield Condition(
            VALUES_HIDDEN,
            domain,
            subject,
            Severity.LOW,
            min(scan.origins[hidden].time_ms for hidden in values) + GRACE_PERIOD_MS,
            f"nodes get {fields} from {sources} instead of the files; commit the change, undo it, or create a waiver",
            "souverixctl diff -f DIR",
        )
