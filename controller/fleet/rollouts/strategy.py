"""The settings of a rollout strategy, with their defaults."""

from typing import Final, NamedTuple

from souverix.v1.rollout_pb2 import RolloutStrategy

DEFAULT_BUDGET: Final = 10
SOAK_MS: Final = 60_000
TIMEOUT_MS: Final = 3_600_000


class StepLimits(NamedTuple):
    """The soak time and the timeout of one node's update."""

    soak_ms: int
    timeout_ms: int


def disruption_budget(strategy: RolloutStrategy) -> int:
    """Returns how many nodes may be unavailable at the same time."""
    return strategy.max_unavailable or DEFAULT_BUDGET


def get_step_limits(strategy: RolloutStrategy) -> StepLimits:
    """Returns the declared soak time and timeout, or the defaults."""
    return StepLimits(
        strategy.soak_time.ToMilliseconds() if strategy.HasField("soak_time") else SOAK_MS,
        strategy.node_timeout.ToMilliseconds() if strategy.HasField("node_timeout") else TIMEOUT_MS,
    )


def aborts_on_failure(strategy: RolloutStrategy) -> bool:
    """Returns whether too many failures abort the rollout instead of pausing it."""
    return strategy.on_failure == "abort"
