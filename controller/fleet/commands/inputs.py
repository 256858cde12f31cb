"""Inputs to the deliverer: commands and cancellations from the event log, link changes, and node answers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from controller.fleet.commands.delivery import CommandAnswer, Delivery, DeliveryTarget
from controller.fleet.commands.messages import CommandForNodes


@dataclass(frozen=True, slots=True)
class RecordedDelivery:
    """A delivery from the event log, and whether the current leadership term and incarnation wrote it.

    `link_id` identifies the link over which the command was last sent, if known.
    """

    delivery: Delivery
    by_this_leadership: bool
    by_this_incarnation: bool
    link_id: bytes | None = None


@dataclass(frozen=True, slots=True)
class CommandSeen:
    """Input: a command for nodes that this controller serves, with the recorded deliveries by node."""

    command: CommandForNodes
    recorded: Mapping[str, RecordedDelivery]
    cancel_requested: bool = False


@dataclass(frozen=True, slots=True)
class CancelSeen:
    """Input: a client requested the cancellation of a command in a domain."""

    domain: str
    command_id: str


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """Input: a node has become reachable. `held_commands` contains the IDs of commands that its agent already has."""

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

    target: DeliveryTarget
    answer: CommandAnswer
    recorded: Delivery | None


DelivererInput = CommandSeen | CancelSeen | LinkOpened | LinkClosed | Answered
