"""Shares a fixed number of in-flight delivery slots fairly between commands.

A delivery acquires a slot when it is sent. Invariant: a command only gets another turn while it holds fewer slots than
are free. Large commands therefore get equal shares, and leave slots free for a new command.

For example, with 2,048 slots, a single large command stops at 1,024. Two large commands settle at about 683 each, which
leaves a third of the slots free.

Source: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator

from controller.fleet.commands.delivery import DeliveryTarget

#: Total number of slots. A single command gets half, about as many answers as a controller records in half a second.
MAX_SLOTS = 2048

#: Maximum time that a delivery holds a slot. This limits how much slow nodes and long-running actions, which put no
#: load on the controller, can delay other deliveries.
MAX_HOLD_MS = 500

#: A (domain, command ID) pair.
CommandKey = tuple[str, str]


class DeliveryWindow:
    """Tracks the delivery slots and each command's queue of waiting nodes."""

    def __init__(self) -> None:
        self._queues: dict[CommandKey, OrderedDict[str, None]] = {}
        #: The nodes that have not had a turn since they were queued. One turn serves all commands of a node.
        self._waiting: set[str] = set()
        #: The expiry time of each occupied slot, oldest first.
        self._slots: OrderedDict[DeliveryTarget, int] = OrderedDict()
        self._slot_counts: Counter[CommandKey] = Counter()

    def enqueue(self, target: DeliveryTarget) -> None:
        """Adds the target node to its command's queue."""
        self._queues.setdefault(target[:2], OrderedDict())[target.node] = None
        self._waiting.add(target.node)

    def is_waiting(self, node: str) -> bool:
        """Returns whether a node is waiting for its turn."""
        return node in self._waiting

    def queue_length(self, target: DeliveryTarget) -> int:
        """Returns the number of nodes queued for the target's command."""
        return len(self._queues.get(target[:2], ()))

    def dequeue_nodes(self, now_ms: int) -> Iterator[str]:
        """Dequeues nodes round-robin from the commands that may acquire a slot. The caller may stop iterating early."""
        while self._slots and next(iter(self._slots.values())) <= now_ms:
            self.release(next(iter(self._slots)))
        commands = deque(self._queues)
        while commands:
            command = commands.popleft()
            if not self._can_acquire(command):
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
        """Returns when to dequeue nodes next: 0 if a slot is available now, or None if the queues are empty."""
        if not self._queues:
            return None
        return 0 if any(map(self._can_acquire, self._queues)) else next(iter(self._slots.values()))

    def acquire(self, target: DeliveryTarget, now_ms: int) -> None:
        """Assigns a slot to a delivery that is being sent."""
        self.release(target)
        self._slots[target] = now_ms + MAX_HOLD_MS
        self._slot_counts[target[:2]] += 1

    def release(self, target: DeliveryTarget) -> None:
        """Releases the delivery's slot, if it has one."""
        if self._slots.pop(target, None) is not None:
            command = target[:2]
            self._slot_counts[command] -= 1
            if not self._slot_counts[command]:
                del self._slot_counts[command]

    def _can_acquire(self, command: CommandKey) -> bool:
        return self._slot_counts[command] < MAX_SLOTS - len(self._slots)
