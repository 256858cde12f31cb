"""Tracks the budget slots that a domain exchanges with its parent and its children. See `budget.py` for the algorithm.

The accounts belong to the policy and span revisions, because a disconnected zone may still be using slots for an
earlier revision. In all functions, `domain_rollout` is the domain's rollout record and is modified in place. `parent`
and `children` are its neighbors' records, and `parent` is None in a lead domain, which has a budget of its own.
"""

from collections.abc import Container, Sequence

from controller.features.rollouts.budget import Account, Ledger, allocate_slots
from controller.fleet.rollouts.domain_rollouts import holder_domain
from souverix.internal.v1.records_pb2 import DomainRolloutRecord, RolloutAccount


def rebalance_slots(
    record: DomainRolloutRecord,
    parent: DomainRolloutRecord | None,
    children: Sequence[DomainRolloutRecord],
    *,
    budget: int,
    used: int,
    demand: int,
) -> int:
    """Rebalances a domain's slots, and returns how many are available to its own nodes.

    Args:
        record: The domain's rollout record, whose accounts are updated in place.
        parent: The parent domain's record, or None in a lead domain.
        children: The child domains' records.
        budget: The rollout's total number of slots. Used only in a lead domain.
        used: The number of the domain's own nodes that occupy a slot.
        demand: The number of the domain's own nodes that are waiting for a slot.
    """
    _merge_totals(record, parent, children)
    used += sum(child.uncovered for child in children)
    if parent is None:
        # Slots granted by a previous holder of this domain may still be in use.
        used += sum(
            outstanding_slots(account)
            for child in children
            for holder, account in child.upstream.items()
            if holder != record.holder
        )
    child_demand = {child.holder: _unmet_demand(record, child) for child in children}
    # Sort the accounts, because protobuf maps are unordered and the order determines who is repaid first.
    ledger = Ledger(
        budget if parent is None else 0,
        {holder: _to_account(stored_account) for holder, stored_account in sorted(record.upstream.items())},
        {holder: _to_account(stored_account) for holder, stored_account in record.downstream.items()},
    )
    allocation = allocate_slots(ledger, used, demand, child_demand)
    record.needed, record.uncovered = allocation.needed, allocation.uncovered
    for accounts, totals in (
        (record.upstream, allocation.ledger.upstream),
        (record.downstream, allocation.ledger.downstream),
    ):
        for holder, account in totals.items():
            if account.granted:
                accounts[holder].granted, accounts[holder].returned = account
    return allocation.available


def outstanding_slots(account: RolloutAccount) -> int:
    """Returns the number of slots that were granted and have not been returned."""
    return _to_account(account).outstanding


def has_slots(record: DomainRolloutRecord) -> bool:
    """Returns whether a domain uses or needs disruption budget slots, or has unreturned slot grants with its parent or
    children.
    """
    return bool(record.used or record.needed) or any(
        map(outstanding_slots, (*record.upstream.values(), *record.downstream.values()))
    )


def write_off(
    record: DomainRolloutRecord, parent: DomainRolloutRecord | None, children: Sequence[DomainRolloutRecord]
) -> None:
    """Abandons the disruption budget slots exchanged with controllers that have since been replaced or restored.

    Call this only in response to a user action, because the slots may still be in use.
    """
    for holder in set(record.downstream) - {child.holder for child in children}:
        record.downstream[holder].is_written_off = True
    for holder in _replaced_grantors(record, parent):
        del record.upstream[holder]


def reclaim_from_sites(record: DomainRolloutRecord, sites: Container[str]) -> None:
    """Reclaims the slots of the children that have become air-gapped sites, whose steps now use their own budget.

    The counters are kept, so that a site can continue from them if it is connected again.
    """
    for holder, account in record.downstream.items():
        if holder_domain(holder) in sites:
            account.returned, account.is_written_off = account.granted, False


def free_written_off(
    record: DomainRolloutRecord,
    parent: DomainRolloutRecord | None,
    children: Sequence[DomainRolloutRecord],
    retired: Container[str],
) -> None:
    """Reclaims the budget slots abandoned by `write_off`, once the child's subtree has released them. Slots granted to
    retired domains are reclaimed immediately.
    """
    is_child_settled = {
        holder_domain(child.holder): child.settled_epoch == record.epoch and not _replaced_grantors(child, record)
        for child in children
    }
    for holder, account in list(record.downstream.items()):
        domain = holder_domain(holder)
        if domain in retired or (account.is_written_off and is_child_settled.get(domain, True)):
            del record.downstream[holder]
    is_settled = (
        all(is_child_settled.values())
        and not any(account.is_written_off for account in record.downstream.values())
        and not _replaced_grantors(record, parent)
    )
    record.settled_epoch = record.epoch if is_settled else ""


def _unmet_demand(record: DomainRolloutRecord, child: DomainRolloutRecord) -> int:
    """Returns how many more slots a child needs, excluding grants that it has not received yet."""
    slots_sent = record.downstream.get(child.holder, RolloutAccount()).granted
    slots_received = child.upstream.get(record.holder, RolloutAccount()).granted
    return max(0, child.needed - (slots_sent - slots_received))


def _merge_totals(
    record: DomainRolloutRecord, parent: DomainRolloutRecord | None, children: Sequence[DomainRolloutRecord]
) -> None:
    """Merges the slot counters from the parent's and children's records into `record`. These records may be stale, so
    counters never decrease.
    """
    if parent is not None and record.holder in parent.downstream:
        account = record.upstream[parent.holder]
        account.granted = max(account.granted, parent.downstream[record.holder].granted)
        account.returned = max(account.returned, parent.downstream[record.holder].returned)
    for child in children:
        if record.holder in child.upstream:
            account = record.downstream[child.holder]
            account.returned = max(account.returned, child.upstream[record.holder].returned)


def _to_account(account: RolloutAccount) -> Account:
    return Account(account.granted, account.returned)


def _replaced_grantors(record: DomainRolloutRecord, parent: DomainRolloutRecord | None) -> set[str]:
    """Returns the holder IDs of former parent controllers from which this domain received budget slots."""
    return set(record.upstream) - {parent.holder if parent is not None else ""}
