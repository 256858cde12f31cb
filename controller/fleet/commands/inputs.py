"""What the deliverer is told: commands and cancels from the log, and the links and answers of nodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from controller.fleet.commands.delivery import Answer, Delivery, Target
from controller.fleet.commands.messages import CommandForNodes


@dataclass(frozen=True, slots=True)
class Recorded:
    """A delivery as recorded in the log, and whether this leadership and this incarnation recorded it.

    `link_id` names the link over which it was sent last, if that is known.
    """

    delivery: Delivery
    by_this_leadership: bool
    by_this_incarnation: bool
    link_id: bytes | None = None


@dataclass(frozen=True, slots=True)
class CommandSeen:
    """Input: a command for nodes that this controller serves, with the recorded deliveries by node."""

    command: CommandForNodes
    recorded: Mapping[str, Recorded]
    cancel_requested: bool = False


@dataclass(frozen=True, slots=True)
class CancelSeen:
    """Input: a client requested the cancellation of a command in a domain."""

    domain: str
    command_id: str


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """Input: a node of a domain can be reached over a link. The last fields are as in the agent's hello."""

    node: str
    domain: str
    link_id: bytes
    held_commands: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class LinkClosed:
    """Input: a node can no longer be reached."""

    node: str


@dataclass(frozen=True, slots=True)
class Answered:
    """Input: a node reported the result of a command. `recorded` is the delivery in the log, or None."""

    target: Target
    answer: Answer
    recorded: Delivery | None


Input = CommandSeen | CancelSeen | LinkOpened | LinkClosed | Answered
