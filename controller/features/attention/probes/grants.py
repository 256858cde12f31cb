"""Both ends of a link whose parent lost the child's membership in a restore."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import UnknownToParent
from controller.sync.pending_grants import admit_command
from federation.sync.grants import Grant
from souverix.v1 import attention_pb2

CHILD_UNKNOWN = AttentionKind(
    attention_pb2.ATTENTION_KIND_CHILD_UNKNOWN,
    weight=20,
    title="{id} is locked out until its membership is confirmed",
    group="{count} children of {domain} are locked out until their membership is confirmed",
    group_step="get attention --kind child-unknown --domain {domain}",
    dated=False,
    from_log=False,
)
UNKNOWN_TO_PARENT = AttentionKind(
    attention_pb2.ATTENTION_KIND_UNKNOWN_TO_PARENT,
    weight=20,
    title="The parent does not recognize {id}",
    group="{count} controllers of {domain} are not recognized by their parent",
    dated=False,
    from_log=False,
)


@probe(leader_only=True)
def probe_unknown_children(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each child whose grant is waiting for an administrator."""
    for grant in context.signals.read(Grant):
        yield Condition(
            CHILD_UNKNOWN,
            context.domain,
            f"controllers/{grant.controller}",
            Severity.HIGH,
            context.now_ms,
            f"it presented a valid grant for domain {grant.domain} (key {grant.key.key_id}) that this controller lost "
            "in a restore; admit it only if it has not been retired or revoked since",
            admit_command(grant.controller),
        )


@probe(leader_only=True)
def probe_unknown_to_parent(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition while the parent rejects this controller as unknown."""
    for signal in context.signals.read(UnknownToParent):
        yield Condition(
            UNKNOWN_TO_PARENT,
            context.domain,
            f"controllers/{context.controller}",
            Severity.HIGH,
            context.now_ms,
            signal.message,
            "souverixctl get peers",
        )
