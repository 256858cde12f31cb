"""Distributes a rollout's disruption budget (`maxUnavailable`) across a tree of domains.

The budget is a number of slots, and a node must acquire a slot before its update starts. The domain that owns the
rollout starts with all slots. It grants some to its children, which can use them or pass them down even while they are
disconnected. An air-gapped site receives none, and distributes a budget of its own in the same way.

Invariant: each slot belongs to at most one domain at a time, so partitions and crashes cannot cause the budget to be
exceeded. Each parent-child pair keeps two counters that only increase: the parent writes `granted`, and the child
writes `returned`. A stale copy of the other side's counter can only make a domain underestimate its free slots, so
lost, duplicated and delayed messages are harmless. Slots never expire, because a disconnected domain may still be using
them.

Example, with a budget of 10 and no nodes in the owner domain:

1. Zone A requests 3 slots and zone B requests 20. The owner grants 3 to A and 7 to B.
2. B is disconnected. It continues to update 7 nodes at a time, and the owner still counts those 7 slots as in use.
3. A finishes and sets `returned` to 3. Only when the owner sees that value can it grant the 3 slots again.

Accounts are kept per *holder*: a domain's controller together with its log incarnation. A controller that was restored
from a backup does not know which slots are in use, so it continues as a new holder with none. The invariant does not
hold until a peer makes it aware of the restore: before then, it can use the same slots twice.

This is an escrow scheme, similar to the bounded counter in Balegas et al., "Extending Eventually Consistent Cloud
Databases for Enforcing Numeric Invariants" (SRDS 2015). The handling of holders is specific to Souverix.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class Account(NamedTuple):
    """The slots exchanged between a parent holder and a child holder."""

    #: The cumulative number of slots granted. Only the parent increases it.
    granted: int = 0
    #: The cumulative number of slots returned. Only the child increases it, unless the child is an air-gapped site.
    returned: int = 0

    @property
    def outstanding(self) -> int:
        """The number of slots that were granted and have not been returned."""
        return max(0, self.granted - self.returned)


@dataclass(frozen=True, slots=True)
class Ledger:
    """All slot accounts of one holder."""

    #: The total budget if this is a lead domain, otherwise 0.
    budget: int = 0
    #: Accounts with the parent domain, by holder. There can be several if the parent's controller was replaced.
    upstream: Mapping[str, Account] = field(default_factory=dict)
    #: Accounts with child domains, by holder.
    downstream: Mapping[str, Account] = field(default_factory=dict)

    def free_slots(self, used_slots: int) -> int:
        """Returns the number of free slots, given that this domain's own nodes occupy `used_slots` slots.

        The result can be negative after the budget has been reduced.
        """
        owned_slots = self.budget + sum(account.outstanding for account in self.upstream.values())
        return owned_slots - used_slots - sum(account.outstanding for account in self.downstream.values())


class SlotAllocation(NamedTuple):
    """The result of `allocate_slots`."""

    ledger: Ledger
    #: The number of slots that this domain's own nodes may acquire now.
    available: int
    #: The unmet demand of this domain and its descendants.
    needed: int
    #: The number of slots in use beyond the holder's allowance.
    uncovered: int


def allocate_slots(ledger: Ledger, used_slots: int, demand: int, child_demand: Mapping[str, int]) -> SlotAllocation:
    """Divides the free slots between a domain's own nodes and its children, and gives any surplus back to the parent.

    Args:
        ledger: The holder's current accounts.
        used_slots: The number of slots that the domain's own nodes occupy.
        demand: The number of additional slots that the domain's own nodes need.
        child_demand: The number of additional slots that each child holder needs.
    """
    uncovered_slots = max(0, -ledger.free_slots(used_slots))
    free_slots = max(0, ledger.free_slots(used_slots))
    needs = {"": demand, **child_demand}
    shares = divide_fairly(free_slots, needs)
    available_slots = shares.pop("")
    downstream = dict(ledger.downstream)
    for holder, share in shares.items():
        account = downstream.get(holder, Account())
        downstream[holder] = account._replace(granted=account.granted + share)
    unused_slots = free_slots - available_slots - sum(shares.values())
    upstream_accounts = {}
    for holder, account in ledger.upstream.items():
        surplus = min(unused_slots, account.outstanding)
        upstream_accounts[holder] = account._replace(returned=account.returned + surplus)
        unused_slots -= surplus
    unmet_demand = sum(needs.values()) - available_slots - sum(shares.values())
    return SlotAllocation(
        Ledger(ledger.budget, upstream_accounts, downstream), available_slots, unmet_demand, uncovered_slots
    )


def divide_fairly(slots: int, needs: Mapping[str, int]) -> dict[str, int]:
    """Divides slots with max-min fairness: all requesters get an equal share, capped at their demand."""
    shares = {}
    for index, (name, need) in enumerate(sorted(needs.items(), key=lambda item: item[1])):
        # Round up, so that if there are fewer slots than requesters, the first requesters get one each.
        shares[name] = min(need, -(-slots // (len(needs) - index)))
        slots -= shares[name]
    return shares
