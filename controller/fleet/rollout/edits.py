"""The order of a rollout after a person has edited or steered it."""

from __future__ import annotations

from controller.fleet.facts import Facts, authority_in, exists, timestamp
from controller.fleet.layers.ranks import seen_rank
from controller.fleet.rollout.contents import contents_of
from controller.fleet.rollout.demands import Declaration, declaration_of, why_outdated
from controller.fleet.rollout.orders import approved, next_revision, target_of
from controller.fleet.twin.effective import policies_along
from federation.errors import WrongState
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2


def why_waiting(facts: Facts, rollout: Declaration) -> str:
    """Returns why a rollout waits for a new revision, in its own domain or in one below; empty if it does not."""
    owner, subject = rollout.owner, f"policies/{rollout.spec.target.policy}"
    below = authority_in(facts).subtree_of(owner) if rollout.spec.target.policy else ()
    domains = [owner, *(each for each in below if exists(facts, each, subject))]
    return next(filter(None, (why_outdated(facts, rollout, each) for each in domains)), "")


def undone_first_rank(facts: Facts, spec: rollout_pb2.RolloutSpec) -> int:
    """Returns what tells the rollout that a spec undoes from a deleted one of the same name; 0 if it undoes none."""
    if not spec.undoes:
        return 0
    return declaration_of(facts, *spec.undoes.split("/", 2)[1:]).order.first_rank


def order_after_edit(
    facts: Facts,
    before: Declaration,
    spec: rollout_pb2.RolloutSpec,
    author: str,
    now_ms: int,
    *,
    is_new: bool,
    override_domain: str = "",
) -> facts_pb2.RolloutOrder:
    """Returns the order to write together with a spec. `facts` and `before` are as they were without that write.

    Raises `WrongState` if the rollout is aborted.
    """
    order = facts_pb2.RolloutOrder(number=before.order.number)
    if not is_new:
        _check_not_aborted(before)
        order.CopyFrom(before.order)
        order.round += 1
    earlier = facts_pb2.RolloutRevision() if is_new else before.revision
    order.revision.CopyFrom(next_revision(earlier, spec, author, override_domain))
    if is_new or target_of(before.spec) != target_of(spec) or why_waiting(facts, before):
        # A policy above can have seen a rollout of another subtree, whose clock was ahead.
        noted = (
            e.seen_rank for policy in policies_along(facts, before.owner) for e in policy.ranks
        )
        rank = max(now_ms, max([seen_rank(facts, before.owner, looks_below=True), *noted]) + 1)
        order.target_time.CopyFrom(timestamp(rank))
        order.first_rank = rank if is_new else order.first_rank
        for name in ("action", "reason", "contents"):
            order.ClearField(name)
        order.contents.extend(contents_of(facts, before.owner, spec))
        order.undone_first_rank = undone_first_rank(facts, spec)
    return order


def order_after_action(
    facts: Facts, rollout: Declaration, action: rollout_pb2.RolloutAction, reason: str, person: str
) -> facts_pb2.RolloutOrder:
    """Returns the order with which a person steers a rollout. Raises `WrongState` if it is aborted."""
    if action != rollout_pb2.ROLLOUT_ACTION_ABORT:
        _check_not_aborted(rollout)
    order = facts_pb2.RolloutOrder()
    order.CopyFrom(rollout.order)
    order.revision.CopyFrom(rollout.revision)
    if action == rollout_pb2.ROLLOUT_ACTION_APPROVE:
        order.revision.CopyFrom(approved(rollout.revision, person))
        return order
    order.action, order.reason, order.number = action, reason, order.number + 1
    if action == rollout_pb2.ROLLOUT_ACTION_RETRY:
        # Among concurrent orders the highest action wins, and a retry must not beat a stop.
        order.action = rollout_pb2.ROLLOUT_ACTION_RESUME
        order.round = order.retry_round = order.round + 1
    return order


def _check_not_aborted(rollout: Declaration) -> None:
    if rollout.is_aborted:
        raise WrongState(
            f"{rollout.name} is aborted, and that is final; create another rollout",
            subject=rollout.name,
        )
