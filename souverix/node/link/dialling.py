"""Decides when the controller is dialled next (back-off). `souverix.dial` decides at which of its addresses.

The module is sans-IO: time and random numbers are arguments. It does not know why a link ended, only whether it was
steady and which pause the other side asked for.

Within one round through the addresses, the next one is dialled almost at once, because another replica may be the
leader. After a round without success the longest pause doubles. The pause is a random part of it ("full jitter" in
"Exponential Backoff And Jitter", AWS 2015), so that the nodes of a zone do not all return at the same moment. Only the
controller knows how many nodes there are, so it names the time over which they spread their attempts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from souverix.dial.routes import Route

INITIAL_PAUSE_S = 0.25
"""Longest pause after the first failed round. It is short, because most outages are fail-overs."""

MAX_PAUSE_S = 10.0
"""Longest pause of our own back-off. An attempt that gets no answer at all adds the pauses of TCP."""

NEXT_ADDRESS_PAUSE_S = 0.1
"""Longest pause before the next address of the same round, so that dead addresses cause no busy loop."""

MAX_RETRY_AFTER_S = 300.0
"""Longest retry_after accepted from a controller, so that a wrong value cannot silence a node for days."""

MAX_SPREAD_S = 60.0
"""Longest return_spread accepted from a controller. Beyond it, a healthy node would seem lost."""

RETRY_AFTER_JITTER = 0.2
"""Largest random addition to a retry_after, as a fraction of it. It spreads nodes that were sent away together."""

Chance = Callable[[], float]
"""Returns a random number in [0, 1)."""


@dataclass(frozen=True, slots=True)
class NextDial:
    """A monotonic time, in seconds, and the addresses that may be dialled from then on."""

    addresses: tuple[str, ...]
    not_before_s: float


class DialPlan:
    """The pauses in which one node dials its controller's addresses. Their owner may change these in place."""

    def __init__(self, addresses: Sequence[str], chance: Chance) -> None:
        self.addresses = addresses
        self._chance = chance
        #: The address that was reached last; while none is, the first that is dialled.
        self.address = ""
        #: The way of the last connection.
        self.route: Route | None = None
        #: Whether the round goes on after the present stream, because a route has not had its turn.
        self.has_other_route = False
        #: Whether the present stream has ended as planned, so that the next one takes the same route.
        self.keeps_route = False
        self._failed_rounds = 0
        self._pause_until_s = 0.0
        self._spread_s = 0.0
        self._closed_until_s: dict[str, float] = {}

    def next(self) -> NextDial:
        """The next dial. It leaves out the addresses that have asked for a longer pause than the others."""
        at_s = min(map(self._opens_at, self.addresses))
        return NextDial(tuple(a for a in self.addresses if self._opens_at(a) <= at_s), at_s)

    def is_pausing(self, address: str) -> bool:
        """Whether this is an address that the present dial leaves out."""
        return address in self.addresses and address not in self.next().addresses

    def spread_over(self, spread_s: float) -> None:
        """Set the time, in seconds, over which the nodes of this controller spread their attempts."""
        self._spread_s = min(max(spread_s, 0.0), MAX_SPREAD_S)

    def ended(
        self, address: str, now_s: float, *, steady: bool, retry_after_s: float | None
    ) -> None:
        """Record that a link ended, whether it stood long enough to trust the address, and the pause asked for."""
        if steady:
            self._failed_rounds = 0
        round_over, self.has_other_route = not self.has_other_route, False
        if round_over:
            pause_s = min(INITIAL_PAUSE_S * 2**self._failed_rounds, MAX_PAUSE_S)
            self._failed_rounds = min(self._failed_rounds + 1, 16)
        else:
            pause_s = NEXT_ADDRESS_PAUSE_S
        self._pause_until_s = now_s + pause_s * self._chance()
        if retry_after_s is None:
            if steady or round_over:
                self._pause_until_s += self._spread_s * self._chance()
        else:
            asked_s = min(max(retry_after_s, 0.0), MAX_RETRY_AFTER_S)
            self._closed_until_s = {a: s for a, s in self._closed_until_s.items() if s > now_s}
            self._closed_until_s[address] = now_s + asked_s * (
                1 + RETRY_AFTER_JITTER * self._chance()
            )

    def pause_until(self, time_s: float) -> None:
        """Dial nothing before a time. Then begin with the present route, and without back-off."""
        self.keeps_route, self._failed_rounds = True, 0
        self._pause_until_s = time_s

    def _opens_at(self, address: str) -> float:
        return max(self._pause_until_s, self._closed_until_s.get(address, 0.0))
