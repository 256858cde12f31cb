"""Detects a missing membership or key grant, which a restore of the parent can cause."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.features.attention.probes.moves import format_rebuild_advice
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import RejectedGrant, Signals, UnknownToParent
from controller.sync.pending_grants import admit_command, find_lost_children
from federation.events.aspects import KEY_GRANT
from federation.events.identifiers import Origin
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN, OUT_OF_SCOPE
from federation.state.recovery import PREVIEW_COMMAND
from federation.state.state import FederationState
from federation.sync.grants import Grant
from federation.writes.signing_blocked import is_in_lost_generation, signing_blocked_error
from federation.writes.transfers import find_command_to_unblock_grants
from souverix.v1 import attention_pb2

#: The reasons for blocked writes that a new key grant resolves.
INACTIVE_KEY_REASONS = (KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN, OUT_OF_SCOPE)

CHILD_UNKNOWN = AttentionKind(
    attention_pb2.ATTENTION_KIND_CHILD_UNKNOWN,
    weight=20,
    title="{id} is locked out until its membership is confirmed",
    group_title="{count} children of {domain} are locked out until their membership is confirmed",
    group_next_step="get attention --kind child-unknown --domain {domain}",
    has_start_time=False,
    from_log=False,
    needs_calls=True,
)
UNKNOWN_TO_PARENT = AttentionKind(
    attention_pb2.ATTENTION_KIND_UNKNOWN_TO_PARENT,
    weight=20,
    title="The parent does not recognize {id}",
    group_title="{count} controllers in {domain} are not recognized by their parent",
    has_start_time=False,
    from_log=False,
)
SIGNING_KEY_INACTIVE = AttentionKind(
    attention_pb2.ATTENTION_KIND_SIGNING_KEY_INACTIVE,
    weight=25,
    title="{id} has no active signing key",
    group_title="{count} controllers in {domain} have no active signing key",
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
        yield Condition(CHILD_UNKNOWN, context.domain, subject, Severity.HIGH, context.now_ms, cause, next_step)


@probe(leader_only=True)
def probe_rejected_grants(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each air-gapped child whose grant was rejected."""
    return check_rejected_grants(context.replica.state, context.domain, context.signals, context.now_ms)


def check_rejected_grants(state: FederationState, domain: str, signals: Signals, now_ms: int) -> Iterator[Condition]:
    """Reports each `RejectedGrant` signal of the controller of `domain`, until the claimed domain has joined."""
    for child, reason in signals.read(RejectedGrant):
        if not state.authority.has_controller(child):
            yield Condition(
                CHILD_UNKNOWN,
                domain,
                f"domains/{child}",
                Severity.HIGH,
                now_ms,
                f"a bundle claims to come from domain {child}, but {reason}. Confirm the bundle's origin first",
                f"souverixctl create token {domain} --child {child}",
            )


@probe(leader_only=True)
def probe_unknown_to_parent(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition while the parent rejects this controller as unknown or revoked, or its grant is overdue."""
    return check_unknown_to_parent(context.replica.state, context.domain, context.signals, context.now_ms)


def check_unknown_to_parent(state: FederationState, domain: str, signals: Signals, now_ms: int) -> Iterator[Condition]:
    """Reports each `UnknownToParent` signal of the controller of `domain`."""
    for signal in signals.read(UnknownToParent):
        yield Condition(
            UNKNOWN_TO_PARENT,
            domain,
            f"controllers/{state.controller}",
            Severity.HIGH,
            now_ms,
            signal.message + format_rebuild_advice(state, domain, signals),
            signal.next_step,
        )


@probe(leader_only=True)
def probe_signing_key(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition while this controller's key cannot sign. Revocations and site moves have their own items."""
    reason = context.replica.signing_blocked
    if reason not in INACTIVE_KEY_REASONS:
        return
    message, next_step = str(signing_blocked_error(reason)), "souverixctl federation status"
    record = context.replica.state.authority.records.get(context.domain)
    origin = context.replica.identity.origin
    is_grant_lost = reason == KEY_UNKNOWN or is_in_lost_generation(context.replica.state, origin)
    if command := find_command_to_unblock_grants(context.replica.state, context.domain):
        message = (
            "this controller cannot record reports or accept writes, because its signing key is not active, "
            "and key grants are waiting for an authority transfer. Repeat the transfer if it was lost"
        )
        next_step = command
    elif is_grant_awaiting_acceptance(context.replica.state, origin, context.domain):
        message = (
            "this controller cannot record reports or accept writes, because its signing key is not active, "
            "and its key grant is in a batch whose own key is not valid. Confirm who wrote the batch, and accept it "
            "upstream of its writer"
        )
        next_step = f"souverixctl get unapplied-batches --domain {context.domain}"
    elif is_grant_lost and record is not None and record.parent:
        message = (
            "this controller cannot record reports or accept writes, because it has no grant for its signing "
            "key. Sync with the parent, or import a new bundle. If the grant is still missing, create a "
            "replacement token at the parent, and join again"
        )
        next_step = f"souverixctl create token {record.parent} --child {context.domain} --replace --reason grant-lost"
    yield Condition(
        SIGNING_KEY_INACTIVE,
        context.domain,
        f"controllers/{context.controller}",
        Severity.HIGH,
        context.now_ms,
        message,
        next_step,
    )


def is_grant_awaiting_acceptance(state: FederationState, origin: Origin, domain: str) -> bool:
    """Returns whether a key grant for this controller is blocked until an operator accepts an ancestor's batch.

    For example, a revocation has voided the key with which the parent signed the grant. A new grant would wait in the
    same stream. The result is False if `origin` has lost its key generation, because it then needs a replacement.
    """
    ancestors = state.authority.list_upstream_controllers(origin.controller)
    return not is_in_lost_generation(state, origin) and any(
        write is not None and write.aspect == KEY_GRANT and write.body().controller == origin.controller
        for stream in state.stream_directory.list_streams([domain])
        if stream.origin.controller in ancestors
        and state.streams[stream].waiting_reason in (KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN)
        for batch in state.streams[stream].waiting
        for write in batch.writes
    )
