"""Random histories of concurrent edits give the values and conflicts that an independent model predicts."""

from collections import Counter
from collections.abc import Callable
from random import Random

import hypothesis
import pytest
from hypothesis import strategies

from federation.events.identifiers import Key
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.federation.field_model.chain import SPEC, Chain, list_contested, read
from tests.unit.federation.field_model.kinds import KINDS, edit_randomly, set_field

STEPS = 60

#: How far a wrong clock is ahead. Upstream controllers cap such timestamps.
FAST_CLOCK_MS = 60_000


class RandomHistory:
    """Edits one resource and its domain's conflict strategy, and checks each controller whose state changes."""

    def __init__(self, key: Key, seed: int) -> None:
        self._key, self._rng = key, Random(seed)
        self._chain = Chain(self._rng.randint(3, 5))
        self._controllers = self._chain.controllers
        #: Controllers exchange events only within their side of the partition.
        self._sides = dict.fromkeys(self._controllers, 0)
        self._skews_ms = dict.fromkeys(self._controllers, 0)
        self._now_ms = self._controllers[0].now_ms

    def run(self) -> Counter[str]:
        """Runs the history, and checks that all controllers agree in the end. Returns how often some cases occurred."""
        chain, key, rng, counts = self._chain, self._key, self._rng, Counter[str]()
        if rng.random() < 0.8:  # Otherwise, several controllers may create the resource.
            self._edit(self._controllers[0], count=6)
            chain.sync()
        steps: dict[Callable[[MemoryController], None], int] = {self._edit: 20, self._repeat: 2, self._decide: 3}
        steps |= {self._deliver: 16, self._catch_up: 5}
        steps |= {self._partition: 2, self._skew_clock: 2, self._transfer: 1, self._change_strategy: 1}
        for step in rng.choices(list(steps), list(steps.values()), k=STEPS):
            self._now_ms += rng.choice((0, 1, 1000))
            for controller, skew_ms in self._skews_ms.items():
                controller.now_ms = self._now_ms + skew_ms
            step(controller := rng.choice(self._controllers))
            chain.check(controller, key)
            counts["conflicts"] += bool(list_contested(controller.state, key))
            counts["carried"] += any(write.has_overruled for write in controller.state.siblings(key))
        chain.sync()
        for controller in self._controllers:
            chain.check(controller, key)
            chain.check(controller, SPEC)
            assert key.read(controller.state) == key.read(self._controllers[0].state)
            assert controller.state.conflicts.open_keys == self._controllers[0].state.conflicts.open_keys
        chain.check(controller, key, controller.replayed())
        counts["caps"] += bool(controller.state.timestamp_caps.ranges)
        return counts

    def _edit(self, writer: MemoryController, count: int = 0) -> None:
        fields = read(writer.state, self._key)
        for _ in range(count or self._rng.choice((1, 1, 1, 2, 3))):
            fields = edit_randomly(self._key, fields, self._rng)
        self._chain.write(writer, self._key, fields)

    def _repeat(self, writer: MemoryController) -> None:
        if fields := read(writer.state, self._key):
            self._chain.write(writer, self._key, fields)

    def _decide(self, writer: MemoryController) -> None:
        if contested := sorted(list_contested(writer.state, self._key)):
            path = self._rng.choice(contested)
            prefix = path[: self._rng.randint(0, len(path))]
            self._chain.write(writer, self._key, read(writer.state, self._key), decides=[prefix])

    def _change_strategy(self, writer: MemoryController) -> None:
        path = ("conflict_strategy",)
        self._chain.write(writer, SPEC, set_field(read(writer.state, SPEC), path, self._rng.choice(KINDS[SPEC][path])))

    def _deliver(self, receiver: MemoryController) -> None:
        """Delivers the start of one stream, so that a write can arrive before the writes that it had seen."""
        writer = self._rng.choice(self._list_reachable(receiver))
        if streams := self._chain.list_missing(receiver, writer):
            for batch in self._rng.choice(streams)[: self._rng.randint(1, 4)]:
                receiver.receive(writer.name, batch)

    def _catch_up(self, receiver: MemoryController) -> None:
        for writer in self._list_reachable(receiver):
            self._chain.deliver(receiver, writer)

    def _list_reachable(self, controller: MemoryController) -> list[MemoryController]:
        return [other for other, side in self._sides.items() if side == self._sides[controller]]

    def _partition(self, _: MemoryController) -> None:
        count = self._rng.randint(1, 3)
        self._sides = {controller: self._rng.randrange(count) for controller in self._controllers}

    def _skew_clock(self, controller: MemoryController) -> None:
        self._skews_ms[controller] = self._rng.choice((0, -2000, FAST_CLOCK_MS, FAST_CLOCK_MS))

    def _transfer(self, target: MemoryController) -> None:
        self._chain.transfer(target)


@pytest.mark.parametrize("key", KINDS, ids=lambda key: key.aspect)
@hypothesis.settings(max_examples=hypothesis.settings().max_examples // 5)
@hypothesis.given(seed=strategies.integers(0, 2**32))
def test_values_and_conflicts_match_the_model(key: Key, seed: int) -> None:
    RandomHistory(key, seed).run()


def test_random_histories_have_caps_and_conflicts_that_outlast_other_edits() -> None:
    counts = sum((RandomHistory(SPEC, seed).run() for seed in range(3)), Counter[str]())
    assert counts["conflicts"] > counts["carried"] > 0
    assert counts["caps"]
