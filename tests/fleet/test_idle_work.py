"""Guards against timers that fire often, or whose cost grows with history or faster than the number of children.

Work is measured in executed lines of Python, which does not depend on the speed of the machine.
"""

import asyncio
from collections import Counter

import pytest

from tests.fleet.fleet import Fleet
from tests.fleet.work import count_lines
from tests.support.fakes.memory_channel import current_machine
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

#: A multiple of the intervals of all frequent timers.
PERIOD_S = 60

#: An idle leader needs about eight timers per second, five of them to detect stalls. One more poll with an interval of
#: a second exceeds this limit.
MAX_TIMERS_PER_S = 8.5


@pytest.fixture(autouse=True)
def enable_metrics(fleet: Fleet) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.app.start_telemetry", lambda _: RecordingTelemetry())
        fleet.root.restart()


def count_idle_lines(fleet: Fleet) -> Counter[str]:
    """Returns how many lines the root controller executes in each function during an idle period."""
    fleet.advance(seconds=15)
    with count_lines(fleet.root) as lines:
        fleet.advance(seconds=PERIOD_S)
    return lines


def find_growth(before: Counter[str], after: Counter[str], factor: float) -> dict[str, str]:
    """Returns the functions whose work grew by more than `factor`, with a margin for timer phase and rounding."""
    return {
        function: f"{before[function]} -> {count}"
        for function, count in after.items()
        if count > 1.25 * factor * before[function] + 500
    }


def test_idle_controller_fires_few_timers(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.advance(seconds=30)
    timers: Counter[object] = Counter()

    def run_timer(timer: asyncio.TimerHandle) -> None:
        timers[timer._context.get(current_machine)] += 1  # noqa: SLF001
        asyncio.Handle._run(timer)  # noqa: SLF001 asyncio has no hook for timers

    monkeypatch.setattr(asyncio.TimerHandle, "_run", run_timer)
    fleet.advance(seconds=PERIOD_S)

    assert 0 < timers[zone] / PERIOD_S <= MAX_TIMERS_PER_S


def test_idle_work_is_at_most_linear_in_the_number_of_children(fleet: Fleet) -> None:
    def add_zones(numbers: range) -> None:
        for number in numbers:
            zone = fleet.add_controller(f"zone-{number}")
            if number % 2 == 0:
                zone.stop()

    add_zones(range(2))
    narrow = count_idle_lines(fleet)
    add_zones(range(2, 8))
    wide = count_idle_lines(fleet)

    assert find_growth(narrow, wide, factor=4) == {}


def test_completed_rollouts_cause_no_idle_work(fleet: Fleet) -> None:
    def roll_out(numbers: range) -> None:
        for number in numbers:
            fleet.root.ctl(f"create policy global/p{number} --config app{number}:port=1 --max-unavailable 1 --yes")
            fleet.root.ctl(f"create job global/j{number} --action restart --yes")

    roll_out(range(1))
    young = count_idle_lines(fleet)
    roll_out(range(1, 10))
    old = count_idle_lines(fleet)

    assert find_growth(young, old, factor=1) == {}
