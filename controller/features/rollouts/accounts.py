"""Tracks the budget slots that a domain exchanges with its parent and its children. See `budget.py` for the algorithm.

The accounts belong to the policy and span revisions, because a disconnected zone may still be using slots for an
earlier revision. In all functions, `run` is the domain's run record and is modified in place. `parent` and `children`
are its neighbors' records, and `parent` is None in a lead domain, which has a budget of its own.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from controller.features.rollouts.budget import Account, Ledger, allocate_slots
from souverix.internal.v1.records_pb2 import RolloutAccount, RolloutRun


def rebalance_slots(
    run: RolloutRun, parent: RolloutRun | None, children: Sequence[RolloutRun], *, budget: int, used: int, demand: int
) -> int:
    """Rebalances a domain's slots, and returns how many are available to its own nodes.

    Args:
        run: The domain's run record, whose accounts are updated in place.
        parent: The parent domain's record, or None in a lead domain.
        children: The child domains' records.
        budget: The rollout's total number of slots. Used only in a lead domain.
        used: The number of the domain's own nodes that occupy a slot.
        demand: The number of the domain's own nodes that are waiting for a slot.
    """
    _merge_totals(run, parent, children)
    used += sum(child.uncovered for child in children)
    if parent is None:
        # Slots granted by a previous holder of this domain may still be in use.
        used += sum(
            outstanding_slots(account)
            for child in children
            for holder, account in child.upstream.items()
            if holder != run.holder
        )
    child_demand = {child.holder: _unmet_demand(run, child) for child in children}
    # Sort the accounts, because protobuf maps are unordered and the order determines who is repaid first.
    ledger = Ledger(
        budget if parent is None else 0,
        {holder: _to_account(stored_account) for holder, stored_account in sorted(run.upstream.items())},
        {holder: _to_account(stored_account) for holder, stored_account in run.downstream.items()},
    )
    allocation = allocate_slots(ledger, used, demand, child_demand)
    run.needed, run.uncovered = allocation.needed, allocation.uncovered
    for accounts, totals in (
        (run.upstream, allocation.ledger.upstream),
        (run.downstream, allocation.ledger.downstream),
    ):
        for holder, account in totals.items():
            if account.granted:
                accounts[holder].granted, accounts[holder].returned = account
    return allocation.available


def outstanding_slots(account: RolloutAccount) -> int:
    """Returns the number of slots that were granted and have not been returned."""
    return _to_account(account).outstanding


def has_slots(run: RolloutRun) -> bool:
    """Returns whether a domain uses or needs disruption budget slots, or has unreturned slot grants with its parent or
    children.
    """
    return bool(run.used or run.needed) or any(
        map(outstanding_slots, (*run.upstream.values(), *run.downstream.values()))
    )


def holder_domain(holder: str) -> str:
    """Returns the domain part of a slot holder ID, which has the form "domain/controller/incarnation/term"."""
    return holder.partition("/")[0]


def write_off(run: RolloutRun, parent: RolloutRun | None, children: Sequence[RolloutRun]) -> None:
    """Abandons the disruption budget slots exchanged with controllers that have since been replaced or restored.

    Call this only in response to a user action, because the slots may still be in use.
    """
    for holder in set(run.downstream) - {child.holder for child in children}:
        run.downstream[holder].is_written_off = True
    for holder in _replaced_grantors(run, parent):
        del run.upstream[holder]


def reclaim_from_sites(run: RolloutRun, sites: Container[str]) -> None:
    """Reclaims the slots of the children that have become air-gapped sites, whose steps now use their own budget.

    The counters are kept, so that a site can continue from them if it is connected again.
    """
    for holder, account in run.downstream.items():
        if holder_domain(holder) in sites:
            account.returned, account.is_written_off = account.granted, False


def free_written_off(
    run: RolloutRun, parent: RolloutRun | None, children: Sequence[RolloutRun], retired: Container[str]
) -> None:
    """Reclaims the budget slots abandoned by `write_off`, once the child's subtree has released them. Slots granted to
    retired domains are reclaimed immediately.
    """
    is_child_settled = {
        holder_domain(child.holder): child.settled_epoch == run.epoch and not _replaced_grantors(child, run)
        for child in children
    }
    for holder, account in list(run.downstream.items()):
        domain = holder_domain(holder)
        if domain in retired or (account.is_written_off and is_child_settled.get(domain, True)):
            del run.downstream[holder]
    is_settled = (
        all(is_child_settled.values())
        and not any(account.is_written_off for account in run.downstream.values())
        and not _replaced_grantors(run, parent)
    )
    run.settled_epoch = run.epoch if is_settled else ""


def _unmet_demand(run: RolloutRun, child: RolloutRun) -> int:
    """Returns how many more slots a child needs, excluding grants that it has not received yet."""
    slots_sent = run.downstream.get(child.holder, RolloutAccount()).granted
    slots_received = child.upstream.get(run.holder, RolloutAccount()).granted
    return max(0, child.needed - (slots_sent - slots_received))


def _merge_totals(run: RolloutRun, parent: RolloutRun | None, children: Sequence[RolloutRun]) -> None:
    """Merges the slot counters from the parent's and children's records into `run`. These records may be stale, so
    counters never decrease.
    """
    if parent is not None and run.holder in parent.downstream:
        account = run.upstream[parent.holder]
        account.granted = max(account.granted, parent.downstream[run.holder].granted)
        account.returned = max(account.returned, parent.downstream[run.holder].returned)
    for child in children:
        if run.holder in child.upstream:
            account = run.downstream[child.holder]
            account.returned = max(account.returned, child.upstream[run.holder].returned)


def _to_account(account: RolloutAccount) -> Account:
    return Account(account.granted, account.returned)


def _replaced_grantors(run: RolloutRun, parent: RolloutRun | None) -> set[str]:
    """Returns the holder IDs of former parent controllers from which this domain received budget slots."""
    return set(run.upstream) - {parent.holder if parent is not None else ""}
