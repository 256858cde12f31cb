"""The budget of a rollout: places for nodes, which the domains of a tree pass on.

A node takes a place before its update begins. The domain that declares the rollout has all places. It gives some of
them to the domains below, which can use them while they are cut off. So links and crashes never make them exceed it.

All totals only grow. A message that is lost, repeated or late therefore does no harm. Time never frees a place: only
the one who holds it can return it. A *holder* is the controller of a domain with the incarnation of its log. After a
log was restored from an earlier copy, its controller does not know which places are in use. So it continues as another
holder, and begins with none. Until another controller tells it about the restore, it can spend places twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class Account(NamedTuple):
    """The places that one holder gave to another one."""

    #: All places ever given. The giver decides this.
    granted: int = 0
    #: All places ever returned. The receiver decides this.
    returned: int = 0

    @property
    def held(self) -> int:
        """The places that the receiver has now."""
        return max(0, self.granted - self.returned)


@dataclass(frozen=True, slots=True)
class Ledger:
    """The places of one holder."""

    #: The whole budget, in the domain that declares the rollout. 0 in all others.
    budget: int = 0
    #: Places from holders above, by holder. There are several after the controller above was replaced.
    above: Mapping[str, Account] = field(default_factory=dict)
    #: Places given to holders below, by holder.
    below: Mapping[str, Account] = field(default_factory=dict)

    def free(self, used: int) -> int:
        """Returns the number of places that nobody uses. `used` are taken by nodes of the own domain.

        It is negative after the budget was reduced.
        """
        held = self.budget + sum(account.held for account in self.above.values())
        return held - used - sum(account.held for account in self.below.values())


class Settled(NamedTuple):
    """What a holder does with its places."""

    ledger: Ledger
    #: Places that nodes of the own domain may take now.
    available: int
    #: Places that are needed here and below, and were not there.
    lacking: int
    #: Places that are in use, and that the holder does not have.
    uncovered: int


def settle(ledger: Ledger, used: int, wanted: int, lacking: Mapping[str, int]) -> Settled:
    """Divides the free places between the own domain and the holders below, and returns the others.

    `wanted` places are needed for nodes of the own domain, besides the `used` ones. `lacking` says what each holder
    below needs.
    """
    uncovered = max(0, -ledger.free(used))
    free = max(0, ledger.free(used))
    needs = {"": wanted, **lacking}
    shares = divide(free, needs)
    available = shares.pop("")
    below = dict(ledger.below)
    for holder, share in shares.items():
        account = below.get(holder, Account())
        below[holder] = account._replace(granted=account.granted + share)
    left = free - available - sum(shares.values())
    above = {}
    for holder, account in ledger.above.items():
        surplus = min(left, account.held)
        above[holder] = account._replace(returned=account.returned + surplus)
        left -= surplus
    missing = sum(needs.values()) - available - sum(shares.values())
    return Settled(Ledger(ledger.budget, above, below), available, missing, uncovered)


def divide(places: int, needs: Mapping[str, int]) -> dict[str, int]:
    """Divides places so that all get the same, but nobody more than it needs."""
    shares = {}
    for number, (name, need) in enumerate(sorted(needs.items(), key=lambda each: each[1])):
        # Rounded up: if there are fewer places than names, the first ones get one each.
        shares[name] = min(need, -(-places // (len(needs) - number)))
        places -= shares[name]
    return shares
