"""The `probe` decorator. A probe periodically checks a controller's local state, such as its disk or links."""

import enum
import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from controller.features.attention.conditions import Condition
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.attention.signals import Signals
from controller.replica.replica import Replica
from controller.sync.peer_view import PeerView
from federation.events.identifiers import Aspect


class ProbeContext(NamedTuple):
    """The input to a probe. `peers` returns the status of the links to other controllers."""

    replica: Replica
    peers: Callable[[], Sequence[PeerView]]
    signals: Signals
    limits: AttentionLimits
    now_ms: int

    @property
    def controller(self) -> str:
        """This controller's ID."""
        return self.replica.config.controller.id

    @property
    def domain(self) -> str:
        """This controller's domain."""
        return self.replica.config.controller.domain


RunProbe = Callable[[ProbeContext], Iterable[Condition | None]]


class Cadence(enum.Enum):
    """How often a probe runs."""

    #: Every ten seconds, and every two seconds while there are commits or the attention queue is being read.
    REGULAR = "probes"
    #: Every thirty seconds.
    SLOW = "slow probes"
    #: Between the other two, in proportion to the number of child domains. For probes that examine every peer.
    PER_PEER = "peer probes"


class Probe(NamedTuple):
    """See `probe`."""

    leader_only: bool
    cadence: Cadence
    inputs: Sequence[Aspect]
    max_age_ms: float
    run: RunProbe


def probe(
    *,
    leader_only: bool = False,
    cadence: Cadence = Cadence.REGULAR,
    inputs: Sequence[Aspect] = (),
    max_age_ms: float = math.inf,
) -> Callable[[RunProbe], Probe]:
    """Declares a probe, which must not block.

    A slow probe can yield None to pause. Its previous conditions remain in the queue until it has finished.

    A slow probe that reads only replicated state can list its `inputs`. It is then skipped until one of these aspects
    or the domain tree has changed. If its result also depends on the time, `max_age_ms` limits how long it is skipped.
    """
    return lambda run: Probe(leader_only, cadence, inputs, max_age_ms, run)


def quantize_extent(extent: float) -> float:
    """Rounds a threshold overrun factor down to a power of two, so that small changes do not update the item."""
    return 2.0 ** math.floor(math.log2(extent)) if extent > 1 else 1.0
