"""Reconnect backoff: decides when to dial the controller next. `souverix.dial` decides which address to use.

This module does no I/O; time and randomness are passed in. It knows only whether a closed link was stable and what
retry delay the server requested.

Within a round through the addresses, the next address is dialled almost immediately, because another replica may be the
leader. After each failed round the maximum delay doubles: 0.25 s, 0.5 s, 1 s and so on, up to 10 s. The actual delay is
a random fraction of the maximum ("full jitter" in "Exponential Backoff And Jitter", AWS 2015), so that a zone's nodes
do not all reconnect at once. The controller, which knows the fleet size, also provides a window over which nodes spread
their attempts.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from souverix.dial.routes import Route

INITIAL_BACKOFF_S = 0.25
"""Maximum delay after the first failed round. It is short, because most outages are failovers."""

MAX_BACKOFF_S = 10.0
"""Maximum backoff delay. TCP's own retransmission delays add to it when an attempt gets no response."""

NEXT_ADDRESS_PAUSE_S = 0.1
"""Maximum delay before the next address in the same round. It prevents a busy loop over dead addresses."""

MAX_RETRY_AFTER_S = 300.0
"""Upper limit for a controller's retry_after, so that a bad value cannot keep a node offline for days."""

MAX_SPREAD_S = 60.0
"""Upper limit for a controller's return_spread. With a longer delay, a healthy node would appear unreachable."""

RETRY_AFTER_JITTER = 0.2
"""Maximum jitter added to retry_after, as a fraction. It spreads out nodes that were rejected at the same time."""

RandomSource = Callable[[], float]
"""Returns a random number in [0, 1)."""


@dataclass(frozen=True, slots=True)
class NextDial:
    """The addresses to dial next, and the earliest monotonic time in seconds at which to dial them."""

    addresses: tuple[str, ...]
    not_before_s: float


class DialPlan:
    """The backoff state for one node's controller addresses. The caller may modify the address list in place.

    An opportunistic node backs off only from a server that responds (see `souverix.dial.contacts`).
    """

    def __init__(self, addresses: Sequence[str], random_source: RandomSource, is_opportunistic: bool = False) -> None:
        self.addresses = addresses
        self.is_opportunistic = is_opportunistic
        self.random_source = random_source
        #: The address of the current connection, or the first candidate address while connecting.
        self.address = ""
        #: The route of the last connection.
        self.route: Route | None = None
        #: Whether the round continues after the current stream because an untried route remains.
        self.has_other_route = False
        #: Whether the current stream was closed deliberately, so that the next stream uses the same route.
        self.keeps_route = False
        #: The heartbeat interval of the last link in seconds, and thus how often the server sends a response.
        self.heartbeat_s = 0.0
        self._failed_rounds = 0
        self._pause_until_s = 0.0
        self._spread_s = 0.0
        self._blocked_until_s: dict[str, float] = {}

    def next(self) -> NextDial:
        """Returns the next dial, excluding addresses whose retry-after delay will not have expired by then."""
        dial_time_s = min(map(self._compute_earliest_dial_s, self.addresses))
        return NextDial(
            tuple(address for address in self.addresses if self._compute_earliest_dial_s(address) <= dial_time_s),
            dial_time_s,
        )

    def is_backing_off(self, address: str) -> bool:
        """Returns whether `address` is excluded from the next dial by a retry-after delay."""
        return address in self.addresses and address not in self.next().addresses

    def set_reconnect_spread(self, spread_s: float) -> None:
        """Sets the window in seconds over which the controller's nodes spread their reconnection attempts."""
        self._spread_s = min(max(spread_s, 0.0), MAX_SPREAD_S)

    def record_close(self, address: str, now_s: float, *, steady: bool, retry_after_s: float | None) -> None:
        """Records a closed link or failed attempt, and schedules the next dial.

        Args:
            address: The address that was dialled.
            now_s: The current monotonic time in seconds.
            steady: Whether the link stayed up long enough to reset the backoff.
            retry_after_s: The delay that the server requested for this address, if any.
        """
        if steady:
            self._failed_rounds = 0
        is_round_over, self.has_other_route = not self.has_other_route, False
        if is_round_over:
            pause_s = min(INITIAL_BACKOFF_S * 2**self._failed_rounds, MAX_BACKOFF_S)
            self._failed_rounds = min(self._failed_rounds + 1, 16)
        else:
            pause_s = NEXT_ADDRESS_PAUSE_S
        self._pause_until_s = now_s + pause_s * self.random_source()
        if retry_after_s is None:
            if steady or is_round_over:
                self._pause_until_s += self._spread_s * self.random_source()
        else:
            requested_s = min(max(retry_after_s, 0.0), MAX_RETRY_AFTER_S)
            self._blocked_until_s = {
                blocked_address: until_s
                for blocked_address, until_s in self._blocked_until_s.items()
                if until_s > now_s
            }
            self._blocked_until_s[address] = now_s + requested_s * (1 + RETRY_AFTER_JITTER * self.random_source())

    def record_silence(self) -> None:
        """Records that the last link or attempt ended because nothing arrived. Call it after `record_close`."""
        if self.is_opportunistic:
            # The contact has probably ended, and a backoff could miss the next one.
            self.pause_until(0.0)

    def pause_until(self, time_s: float) -> None:
        """Resets the backoff and schedules the next dial for `time_s`, over the current route."""
        self.keeps_route, self._failed_rounds = True, 0
        self._pause_until_s = time_s

    def _compute_earliest_dial_s(self, address: str) -> float:
        return max(self._pause_until_s, self._blocked_until_s.get(address, 0.0))
