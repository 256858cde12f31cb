"""Checks of `rules.py` for rollouts: each edit is a new revision, which only another person approves."""

from __future__ import annotations

from controller.errors.exceptions import AccessDenied
from controller.fleet.facts import resource_name, timestamp
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.rollout.orders import approved, next_revision, target_of
from controller.replica.writes import audit_override
from controller.rpc.facts.change import FactChange
from controller.rpc.facts.freeze_checks import OVERRIDING_ROLE, check_override
from federation.errors import InvalidField, WrongState
from federation.events.aspects import ROLLOUT_ORDER
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2


def check_edit(change: FactChange[rollout_pb2.RolloutSpec]) -> None:
    """Drafts the order with the new revision of a rollout. Raises `AccessDenied`, `WrongState`."""
    old, new, (domain, subject, _) = change.old, change.new, change.key
    if new is None or new == old:
        return
    name = resource_name(domain, subject)
    if old is not None and old.needs_approval and not new.needs_approval:
        raise WrongState(
            f"{name} needs an approval, and that cannot be cleared; ask another person to approve it",
            subject=name,
        )
    override_domain = ""
    if new.override_constraints:
        override_domain = change.authorizer.topmost(OVERRIDING_ROLE, change.caller, domain)
        check_override(change, override_domain)
        audit_override(change.context, domain, name, new.override_constraints)
    declared = declaration_of(change.before, domain, subject)
    earlier = declared.revision if old is not None else facts_pb2.RolloutRevision()
    order = facts_pb2.RolloutOrder(
        number=declared.order.number,
        target_time=timestamp(change.after.wall_ms),
        revision=next_revision(earlier, new, change.caller.principal, override_domain),
    )
    if old is not None and target_of(old) == target_of(new):
        order.action, order.reason = declared.order.action, declared.order.reason
        order.target_time.CopyFrom(declared.order.target_time)
    change.context.write(domain, subject, ROLLOUT_ORDER, order)


def check_undo(change: FactChange[rollout_pb2.RolloutSpec]) -> None:
    """Refuses to undo a rollout of a command. Raises `InvalidField`."""
    if change.new is not None and change.new.undoes:
        _, owner, subject = change.new.undoes.split("/", 2)
        if declaration_of(change.after, owner, subject).spec.HasField("action"):
            raise InvalidField("spec.undoes", "is a rollout of a command, which cannot be undone")


def check_order(change: FactChange[facts_pb2.RolloutOrder]) -> None:
    """Lets an order keep the revision, or add the caller's own approval. Raises `AccessDenied`, `WrongState`."""
    domain, subject, _ = change.key
    name, principal = resource_name(domain, subject), change.caller.principal
    declared = declaration_of(change.before, domain, subject)
    if change.written.revision == approved(declared.revision, principal):
        if principal in declared.revision.authors:
            raise AccessDenied(
                f"{principal} has written {name}: another person must approve it",
                principal=principal,
            )
    elif change.written.revision not in (declared.revision, declared.order.revision):
        raise WrongState(
            f"this order is for another revision of {name}, or lacks its approval; pause, resume or approve the "
            "rollout anew",
            subject=name,
        )
