"""The results of a command, and the tracking of which nodes still owe one."""

from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Self

from google.protobuf.json_format import MessageToDict

from souverix.formatting import enum_field_name, format_count, normalize_numbers
from souverix.v1 import command_pb2

#: A message names at most this many nodes.
MAX_NAMED_NODES = 10

_UNFINISHED_STATES = (command_pb2.DELIVERY_STATE_PENDING, command_pb2.DELIVERY_STATE_DISPATCHED)


@dataclass(frozen=True, kw_only=True)
class CommandResult:
    """The final result of a command at one node. The fields from `exit_code` on are set only if a script ran."""

    #: The node's ID.
    node: str
    #: "SUCCEEDED", "FAILED", "REJECTED", "EXPIRED", "CANCELLED" or "INDETERMINATE".
    state: str
    #: The machine-readable reason for the state, or empty.
    reason: str = ""
    #: The node's error message, or empty.
    error: str = ""
    #: The output of an action other than a script, such as the text that a ping returns.
    output: dict[str, Any] = field(default_factory=dict)
    #: The script's exit code. None if a signal ended the script.
    exit_code: int | None = None
    #: The name of the signal that ended the script, such as "SIGKILL", or empty.
    signal: str = ""
    #: Whether the script was stopped because of its timeout.
    timed_out: bool = False
    #: How long the script ran.
    duration_s: float | None = None
    stdout: str = ""
    stderr: str = ""
    #: The script's structured result as Python values. None if it has none.
    json: Any = None
    #: Why the structured result was dropped, or empty.
    json_error: str = ""
    #: The number of bytes that were dropped from the middle of `stdout`.
    stdout_dropped_bytes: int = 0
    #: The number of bytes that were dropped from the middle of `stderr`.
    stderr_dropped_bytes: int = 0
    #: Whether `stdout`, `stderr` and `json` are missing, because the caller is not an operator in the node's domain, or
    #: because of `restricting_domain`.
    output_withheld: bool = False
    #: The ID of the domain whose data policy withholds the output, or empty.
    restricting_domain: str = ""

    @property
    def succeeded(self) -> bool:
        """Whether the node ran the command successfully."""
        return self.state == "SUCCEEDED"

    @property
    def truncated(self) -> bool:
        """Whether a part of `stdout` or `stderr` was dropped."""
        return bool(self.stdout_dropped_bytes or self.stderr_dropped_bytes)

    @classmethod
    def from_delivery(cls, delivery: command_pb2.Delivery) -> Self:
        """Converts a delivery message."""
        script = delivery.script_result
        return cls(
            node=delivery.node,
            state=enum_field_name(delivery, "state"),
            reason=delivery.reason,
            error=delivery.error_message,
            output=normalize_numbers(MessageToDict(delivery.output)),
            exit_code=script.exit_code if script.HasField("exit_code") else None,
            signal=script.signal,
            timed_out=script.timed_out,
            duration_s=script.duration.ToMicroseconds() / 1e6 if script.HasField("duration") else None,
            stdout=script.stdout,
            stderr=script.stderr,
            json=normalize_numbers(MessageToDict(script.json)),
            json_error=script.json_error,
            stdout_dropped_bytes=script.stdout_dropped_bytes,
            stderr_dropped_bytes=script.stderr_dropped_bytes,
            output_withheld=script.output_withheld,
            restricting_domain=script.restricting_domain,
        )


class CommandProgress:
    """Reduces a watch of deliveries to one final delivery per node, in constant time per reply.

    A watch can repeat deliveries, and repeats all of them after its resume token has expired. The first terminal state
    of a node counts, even INDETERMINATE, which a late result can still replace at the controller.
    """

    def __init__(self, command: command_pb2.Command) -> None:
        self._command = command
        self._finished: set[str] = set()
        self._is_listed = False
        self._is_done = False
        #: The latest delivery to each node that has not finished.
        self.pending: dict[str, command_pb2.Delivery] = {}
        #: The pending nodes that are behind an air gap.
        self.behind_air_gap: set[str] = set()

    @property
    def remaining_count(self) -> int:
        """The number of visible targets without a result, including those that the watch has not listed."""
        return max(len(self.pending), count_visible_targets(self._command) - len(self._finished))

    @property
    def is_over(self) -> bool:
        """Whether this controller has no more results to report, or cannot tell whether more will come."""
        if self._command.has_unknown_targets and self._is_listed and not self.remaining_count:
            return True
        return self._is_done or len(self._finished) >= self._command.target_count

    @property
    def awaits_only_bundles(self) -> bool:
        """Whether some nodes are pending, and all of them are behind an air gap."""
        return self._is_listed and 0 < len(self.behind_air_gap) == len(self.pending)

    def update(self, reply: command_pb2.WatchDeliveriesResponse) -> command_pb2.Delivery | None:
        """Records a reply. Returns its delivery if that is the node's first final one."""
        self._is_listed |= reply.bookmark
        self._is_done |= reply.done
        delivery, node = reply.changed, reply.changed.node
        if not reply.HasField("changed") or node in self._finished:
            return None
        self.behind_air_gap.discard(node)
        if delivery.state in _UNFINISHED_STATES:
            self.pending[node] = delivery
            if reply.behind_air_gap:
                self.behind_air_gap.add(node)
            return None
        self.pending.pop(node, None)
        self._finished.add(node)
        return delivery

    def describe_remaining(self) -> str:
        """Names the targets without a result, as in "2 nodes (edge-1, edge-2)"."""
        count = format_count(self.remaining_count, "node")
        return f"{count} ({format_nodes(sorted(self.pending))})" if self.pending else count


def count_visible_targets(command: command_pb2.Command) -> int:
    """Returns the number of a command's targets whose results the caller can read at this controller."""
    return command.target_count - command.hidden_target_count


def describe_unknown_targets(command: command_pb2.Command) -> str:
    """Explains `Command.has_unknown_targets`."""
    return (
        f"this controller cannot tell whether it has received all targets in its subtree; check the whole command at "
        f"{command.issuing_controller}"
    )


def format_nodes(nodes: Collection[str], limit: int = MAX_NAMED_NODES) -> str:
    """Joins up to `limit` node IDs, as in "edge-1, edge-2 and 7 more"."""
    names = ", ".join(islice(nodes, limit))
    return f"{names} and {len(nodes) - limit} more" if len(nodes) > limit else names
