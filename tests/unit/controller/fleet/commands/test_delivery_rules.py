"""Runs the deliverer against a model of one agent, and compares the recorded states with what really ran."""

from collections import Counter, deque
from dataclasses import dataclass, field

from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.commands.delivery import (
    OUTCOMES,
    CommandAnswer,
    Delivery,
    DeliveryState,
    DeliveryTarget,
    Semantics,
)
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.dispatch.deliverer import (
    Answered,
    CancelCause,
    CancelSeen,
    CommandSeen,
    Deliverer,
    DelivererInput,
    Effect,
    Interrupted,
    LinkClosed,
    LinkOpened,
    RecordDelivery,
    RecordedDelivery,
    SendCancel,
    SendCommand,
)
from federation.events.clock import ms_to_hlc
from souverix.v1 import command_pb2
from tests.support.examples import examples
from tests.support.waits import wait_unless

S = DeliveryState
NODE = "n1"
LIFETIME_MS = 300_000
SCRIPT = command_pb2.Action(run_script=command_pb2.RunScript(script="clean"))
REFUSALS = {CancelCause.REQUESTED: S.CANCELLED, CancelCause.EXPIRED: S.EXPIRED, CancelCause.NOT_RESENT: S.REJECTED}


@dataclass
class Agent:
    """An agent that runs whatever it is sent, so that only the deliverer can keep the order."""

    starts: list[str] = field(default_factory=list)
    instance: int = 0
    #: The results, by command ID. DISPATCHED stands for an interrupted command.
    ledger: dict[str, DeliveryState] = field(default_factory=dict)
    running: list[SendCommand] = field(default_factory=list)

    def receive(self, frame: SendCommand | SendCancel) -> None:
        command_id = frame.target.command_id
        state = self.ledger.get(command_id)
        if any(run.target == frame.target for run in self.running) or state not in (None, S.DISPATCHED):
            return
        if isinstance(frame, SendCommand):
            self.ledger.pop(command_id, None)
            self.starts.append(command_id)
            self.running.append(frame)
        elif state is S.DISPATCHED:
            self.ledger[command_id] = S.FAILED
        else:
            self.ledger[command_id] = S.INDETERMINATE if frame.may_have_started else REFUSALS[frame.cause]

    def crash(self) -> None:
        for run in self.running:
            is_last = run.command.semantics is Semantics.AT_MOST_ONCE or self.starts.count(run.target.command_id) > 1
            self.ledger[run.target.command_id] = S.FAILED if is_last else S.DISPATCHED
        self.running.clear()
        self.instance += 1


class World:
    """A controller's log and deliverer, a link that holds frames until they are delivered, and an agent."""

    def __init__(self) -> None:
        self.now_ms, self.is_window_open = 1, True
        self.agent = Agent()
        self.commands: dict[str, CommandForNodes] = {}
        self.cancelled: set[str] = set()
        self.log: dict[str, Delivery] = {}
        self._backup: dict[str, Delivery] = {}
        #: The commands whose records in `log` are from before the last restore.
        self._restored: set[str] = set()
        self._rewound_ms: int | None = None
        self._link: LinkOpened | None = None
        self._frames: deque[SendCommand | SendCancel] = deque()
        self._reported: dict[str, DeliveryState] = {}
        self._counter = 0
        self._fail_over()

    def happen(self, event: str) -> None:
        match event:
            case "issue" | "issue once" | "issue urgent":
                self._issue(event)
            case "cancel" if self.commands:
                self.cancelled.add(command_id := max(self.commands))
                self._step(CancelSeen("zone", command_id))
            case "deliver":
                self._deliver()
            case "finish" if self.agent.running:
                self.agent.ledger[self.agent.running.pop(0).target.command_id] = S.SUCCEEDED
            case "toggle window":
                self.is_window_open = not self.is_window_open
            case "connect" if self._link is None:
                self._connect()
            case "disconnect" | "crash" | "revert":
                self._lose_agent(event)
            case "fail over":
                self._fail_over()
            case "back up":
                self._backup = dict(self.log)
            case "restore":
                self.log, self._restored, self._rewound_ms = dict(self._backup), set(self._backup), self.now_ms
                self._fail_over()
        self._report()

    def wait(self, duration_ms: int) -> None:
        """Lets time pass. Frames in transit are delivered first."""
        end_ms = self.now_ms + duration_ms
        while True:
            self._deliver()
            due_ms = self._deliverer.next_due_ms()
            if due_ms is None or due_ms > end_ms:
                break
            self.now_ms = max(self.now_ms, due_ms)
            self._apply(self._deliverer.tick(self.now_ms))
        self.now_ms = end_ms

    def _issue(self, event: str) -> None:
        semantics = Semantics.AT_MOST_ONCE if event == "issue once" else Semantics.AT_LEAST_ONCE
        command_id, override = f"c{len(self.commands):02}", "zone" if event == "issue urgent" else None
        self.commands[command_id] = command = CommandForNodes(
            "zone",
            command_id,
            SCRIPT,
            semantics,
            (NODE,),
            self.now_ms + LIFETIME_MS,
            ms_to_hlc(self.now_ms),
            "",
            override,
        )
        self._step(CommandSeen(command, {}))
        self.now_ms += 1

    def _connect(self) -> None:
        self._counter += 1
        held = {run.target.command_id for run in self.agent.running} | self.agent.ledger.keys()
        self._link = LinkOpened(NODE, "zone", b"%d" % self._counter, str(self.agent.instance), frozenset(held))
        self._reported.clear()
        self._step(self._link)

    def _lose_agent(self, event: str) -> None:
        if event != "disconnect":
            self.agent.crash()
        if event == "revert":
            self.agent.ledger.clear()
        self._link = None
        self._frames.clear()
        self._step(LinkClosed(NODE))

    def _fail_over(self) -> None:
        self._counter += 1
        self._link = None
        self._frames.clear()
        self._deliverer = Deliverer(
            self._counter, self._rewound_ms, lambda: 0.5, find_waits=wait_unless(self._may_change)
        )
        for command_id, command in reversed(self.commands.items()):
            delivery = self.log.get(command_id)
            recorded = {NODE: RecordedDelivery(delivery, command_id not in self._restored)} if delivery else {}
            self._step(CommandSeen(command, recorded, command_id in self.cancelled))

    def _may_change(self, command: CommandForNodes, node: str) -> bool:
        return self.is_window_open or command.override_domain is not None

    def _deliver(self) -> None:
        while self._frames:
            frame = self._frames.popleft()
            self.agent.receive(frame)
            self._reported.pop(frame.target.command_id, None)
            self._report()

    def _report(self) -> None:
        for command_id, state in list(self.agent.ledger.items()) if self._link else ():
            if self._reported.get(command_id) is not state:
                self._reported[command_id], target = state, DeliveryTarget("zone", command_id, NODE)
                answer = Answered(target, CommandAnswer(state), self.log.get(command_id))
                self._step(Interrupted(target) if state is S.DISPATCHED else answer)

    def _step(self, event: DelivererInput) -> None:
        self._apply(self._deliverer.step(event, self.now_ms) + self._deliverer.tick(self.now_ms))

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, RecordDelivery):
                command_id = effect.delivery.target.command_id
                assert command_id not in self.log or self.log[command_id].state not in OUTCOMES
                self.log[command_id] = effect.delivery
                self._restored.discard(command_id)
            elif isinstance(effect, SendCommand | SendCancel):
                if isinstance(effect, SendCommand):
                    self._check_may_start(effect.command)
                self._frames.append(effect)
        self._deliverer.mark_committed()

    def _check_may_start(self, command: CommandForNodes) -> None:
        assert self.now_ms < command.expire_ms
        assert self._may_change(command, NODE)
        assert command.command_id not in self.cancelled
        running = {run.target.command_id for run in self.agent.running}
        for other_id, other in self.commands.items():
            if other is not command and not self.log.get(other_id, Delivery(DeliveryTarget("", "", ""))).is_terminal:
                assert other_id not in running
                assert other_id > command.command_id or not self._may_change(other, NODE)


EVENTS = st.sampled_from([
    "issue", "issue", "issue once", "issue urgent", "cancel", "deliver", "deliver", "finish", "toggle window",
    "connect", "connect", "disconnect", "crash", "revert", "fail over", "back up", "restore",
    3_000, 30_000, 400_000, 4_000_000,
])  # fmt: skip


@examples(percent=1000)
@given(st.lists(EVENTS, min_size=10, max_size=50))
def test_commands_start_in_order_and_their_states_say_what_happened(events: list[str | int]) -> None:
    world = World()
    for event in ("connect", *events, "connect", "finish", 8_000_000):
        if isinstance(event, int):
            world.wait(event)
        else:
            world.happen(event)
        starts = Counter(world.agent.starts)
        for command_id, delivery in world.log.items():
            if delivery.state in (S.PENDING, S.EXPIRED, S.REJECTED, S.CANCELLED):
                assert not starts[command_id]
            assert starts[command_id] or delivery.state not in (S.SUCCEEDED, S.FAILED)
            assert starts[command_id] <= 1 or world.commands[command_id].semantics is Semantics.AT_LEAST_ONCE
    assert all(world.log[command_id].is_terminal for command_id in world.commands)
