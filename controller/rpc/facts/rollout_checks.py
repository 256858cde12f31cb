"""Checks of `rules.py` for rollouts: each edit is a new revision, which only another person approves."""

from __future__ import annotations

from controller.errors.exceptions import AccessDenied
from controller.fleet.facts import exists, resource_name
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.rollout.edits import (
    order_after_action,
    order_after_edit,
    why_waiting,
)
from controller.fleet.rollout.orders import approved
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
    declared = declaration_of(change.before, domain, subject)
    if new is None or (new == old and not why_waiting(change.before, declared)):
        return
    name = declared.name
    if old is not None and old.needs_approval and not new.needs_approval:
        raise WrongState(
            f"{name} needs an approval, and that cannot be cleared; ask another person to approve it",
            subject=name,
        )
    override_domain = ""
    if new.override_constraints:
        override_domain = change.authorizer.topmost(OVERRIDING_ROLE, change.caller, domain)
        check_override(change, override_domain)
        audit_override(change.context, change.caller, [domain], name, new.override_constraints)
    order = order_after_edit(
        change.before,
        declared,
        new,
        change.caller.principal,
        change.after.wall_ms,
        is_new=old is None,
        override_domain=override_domain,
    )
    change.context.write(domain, subject, ROLLOUT_ORDER, order)


def check_undo(change: FactChange[rollout_pb2.RolloutSpec]) -> None:
    """Refuses to undo a rollout of a command, and aborts one that is undone as a whole. Raises `InvalidField`.

    One that is undone for some nodes leaves these to its undo (`controller/fleet/rollout/overlap.py`).
    """
    new, (domain, subject, _) = change.new, change.key
    if new is None or not new.undoes:
        return
    undone = declaration_of(change.after, *new.undoes.split("/", 2)[1:])
    if undone.spec.HasField("action"):
        raise InvalidField("spec.undoes", "is a rollout of a command, which cannot be undone")
    if (undone.owner, undone.subject) == (domain, subject):
        raise InvalidField("spec.undoes", "is this rollout itself")
    is_whole = undone.owner == domain and not new.node_filter
    if is_whole and exists(change.after, domain, undone.subject) and not undone.is_aborted:
        reason = f"{resource_name(domain, subject)} undoes it"
        order = order_after_action(
            change.after, undone, rollout_pb2.ROLLOUT_ACTION_ABORT, reason, ""
        )
        change.context.write(domain, undone.subject, ROLLOUT_ORDER, order)


def check_order(change: FactChange[facts_pb2.RolloutOrder]) -> None:
    """Lets an order keep the revision, or add the caller's own approval. Raises `AccessDenied`, `WrongState`."""
    domain, subject, _ = change.key
    name, principal = resource_name(domain, subject), change.caller.principal
    declared = declaration_of(change.before, domain, subject)
    if change.written.action != rollout_pb2.ROLLOUT_ACTION_ABORT and declared.is_aborted:
        raise WrongState(f"{name} is aborted, and that is final", subject=name)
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
