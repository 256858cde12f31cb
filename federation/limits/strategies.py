"""The limits of the rollout strategy of a policy or job."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from federation.errors import InvalidField
from federation.limits.nodes import MAX_COMPONENTS
from federation.limits.values import check_text
from souverix.v1.rollout_pb2 import RolloutStrategy, RolloutWave

MAX_WAVES: Final = 32
MAX_SOAK_DAYS: Final = 30


def check_strategy_limits(strategy: RolloutStrategy, field: str) -> None:
    """Validates the strategy at the path `field`. Raises `InvalidField`."""
    if strategy.on_failure not in ("", "pause", "abort"):
        raise InvalidField(f"{field}.on_failure", 'must be "pause" or "abort"')
    if strategy.HasField("max_unavailable") and not strategy.max_unavailable:
        problem = "must be at least 1; to stop a rollout, pause it"
        raise InvalidField(f"{field}.max_unavailable", problem)
    _check_waves(strategy.waves, f"{field}.waves")
    order = strategy.component_order
    if len(order) > MAX_COMPONENTS or len(set(order) - {""}) != len(order):
        problem = f"must list at most {MAX_COMPONENTS} components, without duplicates"
        raise InvalidField(f"{field}.component_order", problem)
    for name in ("soak_time", "node_timeout"):
        if getattr(strategy, name).ToNanoseconds() < 0:
            raise InvalidField(f"{field}.{name}", "must not be negative")
    if strategy.soak_time.ToTimedelta() > timedelta(days=MAX_SOAK_DAYS):
        raise InvalidField(f"{field}.soak_time", f"must be at most {MAX_SOAK_DAYS} days")


def _check_waves(waves: Sequence[RolloutWave], field: str) -> None:
    if len(waves) > MAX_WAVES:
        raise InvalidField(field, f"must not have more than {MAX_WAVES} waves")
    for index, wave in enumerate(waves):
        path = f"{field}[{index}]"
        check_text(wave.name, f"{path}.name")
        if wave.name and any(earlier_wave.name == wave.name for earlier_wave in waves[:index]):
            raise InvalidField(f"{path}.name", "is already the name of an earlier wave")
        if wave.HasField("percent") and not 1 <= wave.percent <= 100:
            raise InvalidField(f"{path}.percent", "must be between 1 and 100")
        if any(_contains(earlier_wave, wave) for earlier_wave in waves[:index]):
            problem = "selects no nodes, because an earlier wave already includes all nodes; percentages are cumulative"
            raise InvalidField(path, problem)


def _contains(wave: RolloutWave, other: RolloutWave) -> bool:
    """Returns whether `wave` always selects every node that `other` selects."""
    covers_filter = wave.node_filter in ("", other.node_filter)
    return covers_filter and (wave.percent or 100) >= (other.percent or 100)
