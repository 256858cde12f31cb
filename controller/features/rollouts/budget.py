"""The budget of a rollout: slots for nodes, which the domains of a tree pass on.

A node takes a slot before its update begins. The domain that declares the rollout has all slots. It gives some of
them to the domains below, which can use them while they are cut off. So links and crashes never make them exceed it.

All totals only grow. A message that is lost, repeated or late therefore does no harm. Time never frees a slot: only
the one who holds it can return it. A *holder* is the controller of a domain with the incarnation of its log. After a
log was restored from an earlier copy, its controller does not know which slots are in use. So it continues as another
holder, and begins with none. Until another controller tells it about the restore, it can spend slots twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class Account(NamedTuple):
    """The slots that one holder gave to another one."""

    #: All slots ever given. The giver decides this.
    granted: int = 0
    #: All slots ever returned. The receiver decides this.
    returned: int = 0

    @property
    def held(self) -> int:
        """The slots that the receiver has now."""
        return max(0, self.granted - self.returned)


@dataclass(frozen=True, slots=True)
class Ledger:
    """The slots of one holder."""

    #: The whole budget, in the domain that declares the rollout. 0 in all others.
    budget: int = 0
    #: Slots from holders above, by holder. There are several after the controller above was replaced.
    above: Mapping[str, Account] = field(default_factory=dict)
    #: Slots given to holders below, by holder.
    below: Mapping[str, Account] = field(default_factory=dict)

    def free(self, used: int) -> int:
        """Returns the number of slots that nobody uses. `used` are taken by nodes of the own domain.

        It is negative after the budget was reduced.
        """
        owned = self.budget + sum(account.held for account in self.above.values())
        return owned - used - sum(account.held for account in self.below.values())


class Settled(NamedTuple):
    """What a holder does with its slots."""

    ledger: Ledger
    #: Slots that nodes of the own domain may take now.
    available: int
    #: Slots that are needed here and below, and were not there.
    needed: int
    #: Slots that are in use, and that the holder does not have.
    uncovered: int


def settle(ledger: Ledger, used: int, demand: int, lacking: Mapping[str, int]) -> Settled:
    """Divides the free slots between the own domain and the holders below, and returns the others.

    `demand` slots are needed for nodes of the own domain, besides the `used` ones. `lacking` says what each holder
    below needs.
    """
    uncovered = max(0, -ledger.free(used))
    free = max(0, ledger.free(used))
    needs = {"": demand, **lacking}
    shares = divide(free, needs)
    available = shares.pop("")
    below = dict(ledger.below)
    for holder, share in shares.items():
        account = below.get(holder, Account())
        below[holder] = account._replace(granted=account.granted + share)
    unused = free - available - sum(shares.values())
    above = {}
    for holder, account in ledger.above.items():
        surplus = min(unused, account.held)
        above[holder] = account._replace(returned=account.returned + surplus)
        unused -= surplus
    missing = sum(needs.values()) - available - sum(shares.values())
    return Settled(Ledger(ledger.budget, above, below), available, missing, uncovered)


def divide(slots: int, needs: Mapping[str, int]) -> dict[str, int]:
    """Divides slots so that all get the same, but nobody more than it needs."""
    shares = {}
    for number, (name, need) in enumerate(sorted(needs.items(), key=lambda each: each[1])):
        # Rounded up: if there are fewer slots than names, the first ones get one each.
        shares[name] = min(need, -(-slots // (len(needs) - number)))
        slots -= shares[name]
    return shares
