"""Keeps a domain's slot accounts with its parent and its children. `budget.py` divides the slots.

The accounts belong to the policy and span revisions, because a disconnected zone may still be spending slots on an
earlier revision. In all functions, `parent` is None for the owner, and `run` is modified in place.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from controller.features.rollouts.budget import Account, Ledger, settle
from souverix.internal.v1.facts_pb2 import RolloutAccount, RolloutRun


def settle_slots(
    run: RolloutRun,
    parent: RolloutRun | None,
    children: Sequence[RolloutRun],
    *,
    budget: int,
    used: int,
    demand: int,
) -> int:
    """Grants and returns slots, and returns how many of the domain's own nodes may take one.

    The domain's own nodes hold `used` slots, and `demand` nodes are waiting for one.
    """
    _merge_totals(run, parent, children)
    used += sum(child.uncovered for child in children)
    if parent is None:
        # Slots that a replaced holder granted are still in use.
        used += sum(
            held(account)
            for child in children
            for holder, account in child.upstream.items()
            if holder != run.holder
        )
    lacking = {child.holder: _lacking(run, child) for child in children}
    # Protobuf maps are unordered, and the order decides which holder gets slots back first.
    ledger = Ledger(
        budget if parent is None else 0,
        {holder: _account(each) for holder, each in sorted(run.upstream.items())},
        {holder: _account(each) for holder, each in run.downstream.items()},
    )
    settled = settle(ledger, used, demand, lacking)
    run.needed, run.uncovered = settled.needed, settled.uncovered
    for accounts, totals in (
        (run.upstream, settled.ledger.above),
        (run.downstream, settled.ledger.below),
    ):
        for holder, account in totals.items():
            if account.granted:
                accounts[holder].granted, accounts[holder].returned = account
    return settled.available


def held(account: RolloutAccount) -> int:
    """Returns how many slots the receiver of an account has now."""
    return _account(account).held


def has_slots(run: RolloutRun) -> bool:
    """Returns whether a domain uses, needs, holds or has lent any slot."""
    return bool(run.used or run.needed) or any(
        map(held, (*run.upstream.values(), *run.downstream.values()))
    )


def domain_of(holder: str) -> str:
    """Returns the domain of a holder."""
    return holder.partition("/")[0]


def write_off(run: RolloutRun, parent: RolloutRun | None, children: Sequence[RolloutRun]) -> None:
    """Gives up the accounts with holders that were replaced. Only a user's action may cause this."""
    for holder in set(run.downstream) - {child.holder for child in children}:
        run.downstream[holder].is_written_off = True
    for holder in _replaced_givers(run, parent):
        del run.upstream[holder]


def free_written_off(
    run: RolloutRun,
    parent: RolloutRun | None,
    children: Sequence[RolloutRun],
    retired: Container[str],
) -> None:
    """Frees written-off slots once the child's subtree has given them up, and those of `retired` domains at once."""
    is_child_settled = {
        domain_of(child.holder): child.settled_epoch == run.epoch
        and not _replaced_givers(child, run)
        for child in children
    }
    for holder, account in list(run.downstream.items()):
        domain = domain_of(holder)
        if domain in retired or (account.is_written_off and is_child_settled.get(domain, True)):
            del run.downstream[holder]
    is_settled = (
        all(is_child_settled.values())
        and not any(account.is_written_off for account in run.downstream.values())
        and not _replaced_givers(run, parent)
    )
    run.settled_epoch = run.epoch if is_settled else ""


def _lacking(run: RolloutRun, child: RolloutRun) -> int:
    """Returns the slots that a child lacks, minus those that are already on their way."""
    sent = run.downstream.get(child.holder, RolloutAccount()).granted
    received = child.upstream.get(run.holder, RolloutAccount()).granted
    return max(0, child.needed - (sent - received))


def _merge_totals(
    run: RolloutRun, parent: RolloutRun | None, children: Sequence[RolloutRun]
) -> None:
    """Copies the parent's grants and the children's returns. Their records may be stale, so totals never decrease."""
    if parent is not None and run.holder in parent.downstream:
        account = run.upstream[parent.holder]
        account.granted = max(account.granted, parent.downstream[run.holder].granted)
    for child in children:
        if run.holder in child.upstream:
            account = run.downstream[child.holder]
            account.returned = max(account.returned, child.upstream[run.holder].returned)


def _account(account: RolloutAccount) -> Account:
    return Account(account.granted, account.returned)


def _replaced_givers(run: RolloutRun, parent: RolloutRun | None) -> set[str]:
    return set(run.upstream) - {parent.holder if parent is not None else ""}
