"""Decides whose turn it is when more deliveries are due than a controller should have under way (decision 113).

A delivery takes a place when it is sent. A command may take another place only while it holds fewer than are free
(Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998). So large commands
share the window equally, and leave room for a new one.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator

from controller.fleet.commands.delivery import Target

#: Places for all commands. One command gets half of them: about the answers that a controller records in half a second.
PLACES = 2048

#: Longest time that a delivery keeps its place. An answer that takes longer waits for the node or its link, not for
#: the controller. So slow nodes and long actions delay others by this at most.
MAX_HOLD_MS = 500

#: The domain and the id of a command.
CommandKey = tuple[str, str]


class Window:
    """The places, and for each command the nodes that wait for their turn."""

    def __init__(self) -> None:
        self._queues: dict[CommandKey, OrderedDict[str, None]] = {}
        #: The nodes that have not had a turn since they were queued. One turn serves all commands of a node.
        self._waiting: set[str] = set()
        #: When each place is released at the latest, the oldest first.
        self._places: OrderedDict[Target, int] = OrderedDict()
        self._held: Counter[CommandKey] = Counter()

    def enqueue(self, target: Target) -> None:
        """Lets a node wait for a turn of a command."""
        self._queues.setdefault(target[:2], OrderedDict())[target.node] = None
        self._waiting.add(target.node)

    def is_waiting(self, node: str) -> bool:
        """Tells whether a node waits for a turn."""
        return node in self._waiting

    def queue_length(self, target: Target) -> int:
        """Returns how many nodes wait for a turn of the target's command."""
        return len(self._queues.get(target[:2], ()))

    def turns(self, now_ms: int) -> Iterator[str]:
        """Yields nodes, from each command in turn, while their command may take a place. The caller may stop early."""
        while self._places and next(iter(self._places.values())) <= now_ms:
            self.release(next(iter(self._places)))
        commands = deque(self._queues)
        while commands:
            command = commands.popleft()
            if not self._has_room(command):
                continue
            nodes = self._queues.pop(command)
            node, _ = nodes.popitem(last=False)
            if nodes:
                self._queues[command] = nodes
                commands.append(command)
            if node in self._waiting:
                self._waiting.remove(node)
                yield node

    def next_turn_ms(self) -> int | None:
        """Returns when the next turn can come at the latest: 0 for now, None if no node waits."""
        if not self._queues:
            return None
        return 0 if any(map(self._has_room, self._queues)) else next(iter(self._places.values()))

    def take(self, target: Target, now_ms: int) -> None:
        """Gives a place to a delivery that is sent now."""
        self.release(target)
        self._places[target] = now_ms + MAX_HOLD_MS
        self._held[target[:2]] += 1

    def release(self, target: Target) -> None:
        """Frees the place of a delivery, if it has one."""
        if self._places.pop(target, None) is not None:
            command = target[:2]
            self._held[command] -= 1
            if not self._held[command]:
                del self._held[command]

    def _has_room(self, command: CommandKey) -> bool:
        return self._held[command] < PLACES - len(self._places)
