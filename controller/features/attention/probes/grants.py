"""Detects, on both the parent and the child, that a restored parent has lost the child's membership."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import UnknownToParent
from controller.fleet.recovery import PREVIEW_COMMAND
from controller.sync.pending_grants import admit_command, find_lost_children
from federation.sync.grants import Grant
from souverix.v1 import attention_pb2

CHILD_UNKNOWN = AttentionKind(
    attention_pb2.ATTENTION_KIND_CHILD_UNKNOWN,
    weight=20,
    title="{id} is locked out until its membership is confirmed",
    group_title="{count} children of {domain} are locked out until their membership is confirmed",
    group_next_step="get attention --kind child-unknown --domain {domain}",
    has_start_time=False,
    from_log=False,
)
UNKNOWN_TO_PARENT = AttentionKind(
    attention_pb2.ATTENTION_KIND_UNKNOWN_TO_PARENT,
    weight=20,
    title="The parent does not recognize {id}",
    group_title="{count} controllers in {domain} are not recognized by their parent",
    has_start_time=False,
    from_log=False,
)


@probe(leader_only=True)
def probe_unknown_children(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each child whose membership was lost in a restore."""
    causes = {
        record.controller: (
            f"domain {record.domain} joined after the backup; it can be admitted once it connects, or once one of its "
            "bundles is imported",
            PREVIEW_COMMAND,
        )
        for record in find_lost_children(context.replica)
    }
    for grant in context.signals.read(Grant):
        causes[grant.controller] = (
            (
                f"the child presented a valid grant for domain {grant.domain} (key "
                f"{grant.key.key_id}) that this controller lost in a restore; admit the child only if "
                "it has not been retired or revoked in the meantime"
            ),
            admit_command(grant.controller),
        )
    for controller, (cause, next_step) in causes.items():
        subject = f"controllers/{controller}"
        yield Condition(
            CHILD_UNKNOWN, context.domain, subject, Severity.HIGH, context.now_ms, cause, next_step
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
