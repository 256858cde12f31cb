"""Detects commands that did not succeed on one or more nodes."""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.commands.messages import changes_node, get_delivery_record
from controller.fleet.state_view import StateView, committed_state, get_authority_table, optional_ms, summarize_names
from federation.events.aspects import COMMAND, DELIVERY
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from souverix.formatting import enum_name
from souverix.v1 import attention_pb2, command_pb2

COMMAND_UNSUCCESSFUL = AttentionKind(
    attention_pb2.ATTENTION_KIND_COMMAND_UNSUCCESSFUL,
    weight=10,
    title="A command did not succeed in {domain}",
    group_title="{count} commands did not succeed in {domain}",
    group_next_step="get commands",
)

#: Severity by final delivery state. INDETERMINATE is the most severe, because the node may or may not have run the
#: command.
SEVERITIES: Final = {
    command_pb2.DELIVERY_STATE_INDETERMINATE: Severity.HIGH,
    command_pb2.DELIVERY_STATE_FAILED: Severity.MEDIUM,
    command_pb2.DELIVERY_STATE_EXPIRED: Severity.LOW,
    command_pb2.DELIVERY_STATE_REJECTED: Severity.LOW,
}

#: For a read-only command, an unknown outcome only means that the node has not answered.
READ_ONLY_SEVERITIES: Final = SEVERITIES | {command_pb2.DELIVERY_STATE_INDETERMINATE: Severity.LOW}

#: Maximum number of nodes listed in a message.
MAX_LISTED_NODES = 3


@dataclass(slots=True)
class _FailedDeliveries:
    """The nodes on which a command was unsuccessful. Updated incrementally to avoid a scan for every result."""

    first_ms: int
    last_ms: int
    severities: Mapping[command_pb2.DeliveryState, Severity]
    nodes: dict[str, command_pb2.DeliveryState] = field(default_factory=dict)
    sorted_nodes: list[str] = field(default_factory=list)
    counts: Counter[command_pb2.DeliveryState] = field(default_factory=Counter)

    def add(self, node: str, state: command_pb2.DeliveryState) -> None:
        self.discard(node)
        self.nodes[node] = state
        self.counts[state] += 1
        insort(self.sorted_nodes, node)

    def discard(self, node: str) -> None:
        if node in self.nodes:
            self.counts[self.nodes.pop(node)] -= 1
            del self.sorted_nodes[bisect_left(self.sorted_nodes, node)]


class CommandFailureTracker(Tracker):
    """Aggregates deliveries ("{domain}/commands/{id}/{node}") by command ("{domain}/commands/{id}")."""

    def __init__(self, state_view: StateView) -> None:
        super().__init__(state_view)
        self._failures: dict[str, _FailedDeliveries] = {}

    @listens_to(DELIVERY)
    def affected_sources(self, applied: AppliedCommit) -> Iterable[str]:
        """Returns the changed deliveries that have failed, or whose command has other failures."""
        sources = ((key, f"{key.domain}/{key.subject}") for key in applied.select_keys(DELIVERY))
        return [
            source for key, source in sources if self.owning_source(source) in self._failures or self._has_failed(key)
        ]

    def _has_failed(self, key: Key[command_pb2.Delivery]) -> bool:
        # Reading one field without validation is cheaper than queueing the delivery.
        return any(write.unchecked_body().state in SEVERITIES for write in self.state_view.siblings(key))

    def all_sources(self, context: CheckContext) -> Iterator[str]:
        """Yields the unsuccessful deliveries of the commands that have failed recently."""
        since_ms = context.now_ms - int(context.limits.outcome_shown_for_s * 1000)
        commands = committed_state(self.state_view).table.commands
        for domain in commands.list_domains():
            if domain in get_authority_table(self.state_view).records:
                for subject in commands.iter_unsuccessful(domain, since_ms):
                    yield f"{domain}/{subject}"

    def owning_source(self, source: str) -> str:
        """Returns the command that a delivery belongs to."""
        return "/".join(source.split("/")[:3])

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks a command. The item disappears after a fixed time, unless late results resolve it first."""
        command = self.owning_source(source)
        if source != command:
            self._record_delivery(command, source)
        failures = self._failures.get(command)
        if failures is None:
            return CheckResult()
        end_ms = failures.last_ms + int(context.limits.outcome_shown_for_s * 1000)
        if context.now_ms >= end_ms or not failures.nodes:
            del self._failures[command]
            return CheckResult()
        counts = +failures.counts
        states = ", ".join(
            f"{counts[state]} {enum_name(command_pb2.DeliveryState.DESCRIPTOR, state)}"
            for state in sorted(counts, key=lambda state: (-failures.severities[state], state))
        )
        domain, _, command_id = command.split("/")
        condition = Condition(
            COMMAND_UNSUCCESSFUL,
            domain,
            f"commands/{command_id}",
            max(failures.severities[state] for state in counts),
            failures.first_ms,
            f"{states}; affected nodes: {summarize_names(failures.sorted_nodes, MAX_LISTED_NODES)}",
            f"souverixctl describe command {command_id}",
            nodes=len(failures.nodes),
        )
        return CheckResult((condition,), end_ms)

    def _record_delivery(self, command: str, source: str) -> None:
        domain, _, subject = source.partition("/")
        write = get_delivery_record(self.state_view, Key(domain, subject, DELIVERY))
        if write is None:
            return
        node, delivery = source.removeprefix(f"{command}/"), write.body()
        if delivery.state in SEVERITIES:
            ended_ms = optional_ms(delivery, "update_time") or hlc_to_ms(write.hlc)
            if command not in self._failures:
                record = COMMAND.read(self.state_view, domain, command.partition("/")[2])
                severities = SEVERITIES if record is None or changes_node(record.action) else READ_ONLY_SEVERITIES
                self._failures[command] = _FailedDeliveries(ended_ms, ended_ms, severities)
            failures = self._failures[command]
            failures.add(node, delivery.state)
            failures.first_ms = min(failures.first_ms, ended_ms)
            failures.last_ms = max(failures.last_ms, ended_ms)
        elif command in self._failures:
            self._failures[command].discard(node)
