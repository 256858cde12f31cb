"""Tests that the delivery window limits in-flight commands without starving any or changing outcomes."""

from collections import Counter, defaultdict
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from controller.fleet.commands import window
from controller.fleet.commands.delivery import CommandAnswer, Delivery, DeliveryState, DeliveryTarget, Semantics
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.window import MAX_HOLD_MS, MAX_SLOTS
from controller.fleet.dispatch import deliverer
from controller.fleet.dispatch.deliverer import (
    Answered,
    CancelSeen,
    CommandSeen,
    Deliverer,
    DelivererInput,
    LinkClosed,
    LinkOpened,
    RecordDelivery,
    RecordedDelivery,
    SendCommand,
)
from souverix.v1 import command_pb2
from tests.support.examples import examples

PING = command_pb2.Action(ping=command_pb2.Ping())
HOUR_MS = 3_600_000


class Zone:
    """A deliverer with its log, and the nodes that are linked to it."""

    def __init__(self, nodes: int) -> None:
        self.nodes = tuple(f"n{number}" for number in range(nodes))
        self.now_ms = 0
        self.records: list[Delivery] = []
        self.sends: list[SendCommand] = []
        self.commands: dict[str, CommandSeen] = {}
        self.links: dict[str, bytes] = {}
        self._opened = 0
        self.core = Deliverer(1, None, lambda: 0.0)
        for node in self.nodes:
            self.link(node)

    @property
    def log(self) -> dict[DeliveryTarget, Delivery]:
        return {record.target: record for record in self.records}

    def step(self, event: DelivererInput) -> None:
        self._apply(self.core.step(event, self.now_ms))

    def run(self, duration_ms: int = 0) -> None:
        """Ticks whenever the deliverer asks for it."""
        end_ms = self.now_ms + duration_ms
        while (due_ms := self.core.next_due_ms()) is not None and due_ms <= end_ms:
            self.now_ms = max(self.now_ms, due_ms)
            self._apply(self.core.tick(self.now_ms))
        self.now_ms = end_ms

    def _apply(self, effects: list[deliverer.Effect]) -> None:
        self.records += (effect.delivery for effect in effects if isinstance(effect, RecordDelivery))
        self.sends += (effect for effect in effects if isinstance(effect, SendCommand))
        self.core.mark_committed()

    def link(self, node: str) -> None:
        self._opened += 1
        self.links[node] = str(self._opened).encode()
        self.step(LinkOpened(node, "zone", self.links[node], "agent"))

    def issue(self, nodes: tuple[str, ...], semantics: Semantics = Semantics.AT_LEAST_ONCE) -> str:
        name = f"c{len(self.commands):03}"
        command = CommandForNodes("zone", name, PING, semantics, nodes, HOUR_MS, 0)
        self.commands[name] = CommandSeen(command, {})
        self.step(self.commands[name])
        return name

    def answer(self, target: DeliveryTarget, recorded: Delivery | None = None) -> None:
        self.step(Answered(target, CommandAnswer(DeliveryState.SUCCEEDED), recorded))

    def fail_over(self) -> None:
        self.core, self.links, log = Deliverer(2, None, lambda: 0.0), {}, self.log
        for name, seen in self.commands.items():
            known = {t.node: RecordedDelivery(d, True) for t, d in log.items() if t.command_id == name}
            self.step(CommandSeen(seen.command, known, seen.cancel_requested))


def test_five_large_commands_finish_with_one_send_and_two_records_for_each_node() -> None:
    zone, answered = Zone(MAX_SLOTS), 0
    for _ in range(5):
        zone.issue(zone.nodes)
    while zone.core.open_count():
        zone.run()
        assert 0 < len(zone.sends) - answered < MAX_SLOTS
        for send in zone.sends[answered:]:
            zone.answer(send.target)
        answered = len(zone.sends)
    assert (len(zone.sends), len(zone.records)) == (5 * MAX_SLOTS, 10 * MAX_SLOTS)


def test_silent_nodes_release_their_slots_quickly() -> None:
    zone = Zone(MAX_SLOTS)
    zone.issue(zone.nodes)
    zone.run(MAX_HOLD_MS - 1)
    assert len(zone.sends) == MAX_SLOTS // 2
    zone.run(1)
    assert len(zone.sends) == MAX_SLOTS


def test_small_command_overtakes_a_large_one_except_on_the_same_node() -> None:
    zone = Zone(MAX_SLOTS)
    large = zone.issue(zone.nodes)
    zone.run()
    zone.sends.clear()
    small = zone.issue((last := zone.nodes[-1],))
    zone.run()
    assert [send.target[1:] for send in zone.sends] == [(large, last), (small, last)]


def test_cancel_stops_queued_deliveries() -> None:
    zone = Zone(MAX_SLOTS)
    name = zone.issue(zone.nodes)
    zone.run()
    zone.step(CancelSeen("zone", name))
    zone.run(MAX_HOLD_MS)
    states = Counter(entry.state for entry in zone.log.values())
    assert states == {DeliveryState.DISPATCHED: MAX_SLOTS // 2, DeliveryState.CANCELLED: MAX_SLOTS // 2}


_NODES = st.sampled_from([f"n{number}" for number in range(6)])
_HAPPENINGS = st.lists(
    st.tuples(
        st.sampled_from(["once", "issue", "issue", "cut", "link", "answer", "cancel", "fail over"]),
        st.lists(_NODES, min_size=1, unique=True).map(tuple),
        st.sampled_from([None, 0, 100, 3000]),
    ),
    max_size=25,
)
Happening = tuple[str, tuple[str, ...], int | None]


def run_history(happenings: list[Happening], places: int) -> Zone:
    """Runs the steps, advancing time after each. Then all nodes connect and answer their commands."""
    with patch.object(window, "MAX_SLOTS", places), patch.object(deliverer, "MAX_WORK_PER_TICK", places):
        zone = Zone(6)
        for kind, nodes, duration_ms in happenings:
            happen(zone, kind, nodes)
            if duration_ms is not None:
                zone.run(duration_ms)
        happen(zone, "link", tuple(node for node in zone.nodes if node not in zone.links))
        zone.run(HOUR_MS // 2)
        happen(zone, "answer", zone.nodes)
        zone.run(HOUR_MS)
    return zone


def happen(zone: Zone, kind: str, nodes: tuple[str, ...]) -> None:
    match kind:
        case "once" | "issue":
            zone.issue(nodes, Semantics.AT_MOST_ONCE if kind == "once" else Semantics.AT_LEAST_ONCE)
        case "cut" | "link":
            for node in nodes:
                zone.links.pop(node, None)
                zone.step(LinkClosed(node))
                if kind == "link":
                    zone.link(node)
        case "answer":
            for send in list(zone.sends):
                if send.target.node in nodes and send.target.node in zone.links:
                    zone.answer(send.target, zone.log[send.target])
        case "cancel" if zone.commands:
            name = max(zone.commands)
            zone.commands[name] = CommandSeen(zone.commands[name].command, {}, True)
            zone.step(CancelSeen("zone", name))
        case "fail over":
            zone.fail_over()


@examples(percent=60)
@given(_HAPPENINGS, st.sampled_from([1, 2, 5, MAX_SLOTS]))
@example([("once", ("n0",), 0), ("fail over", ("n0",), None)], 1)
def test_delivery_guarantees_hold_for_any_window_size(happenings: list[Happening], places: int) -> None:
    zone = run_history(happenings, places)
    links, first_sends = defaultdict(list), defaultdict(list)
    for send in zone.sends:
        links[send.target].append(send.link_id)
        if send.attempt == 1:
            first_sends[send.target.node].append(send.target.command_id)
    assert all(names == sorted(names) for names in first_sends.values())
    assert len(zone.log) == sum(len(seen.command.nodes) for seen in zone.commands.values())
    for target, delivery in zone.log.items():
        seen = zone.commands[target.command_id]
        assert delivery.attempts == len(links[target]) == len(set(links[target]))
        assert delivery.attempts <= 1 or seen.command.semantics is Semantics.AT_LEAST_ONCE
        assert delivery.attempts or seen.cancel_requested
        assert (delivery.answer is not None) == bool(delivery.attempts)
        outcomes = [e.state for e in zone.records if e.target == target and e.is_terminal]
        if outcomes[0] is DeliveryState.INDETERMINATE:
            del outcomes[0]  # The node's late result resolves it.
        assert set(outcomes) == {delivery.state}


@examples(percent=40)
@given(_HAPPENINGS)
def test_window_does_not_change_the_outcome_of_repeatable_commands(happenings: list[Happening]) -> None:
    uncancelled = [entry for entry in happenings if entry[0] not in ("once", "cancel")]
    narrow, unlimited = (run_history(uncancelled, places).log for places in (2, 10**9))
    assert {t: d.state for t, d in narrow.items()} == {t: d.state for t, d in unlimited.items()}
