"""Prints the results of a command: each node as it finishes, and then a summary."""

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from souverix.cli.errors import ResultsAwaitBundle
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.output.output import Cell, Output
from souverix.cli.output.table import Abridged, Key
from souverix.cli.results import build_status_cell
from souverix.cli.session import Session
from souverix.client import ApiError, CommandResult
from souverix.client.command_results import CommandProgress, describe_unknown_targets, format_nodes
from souverix.client.errors import ClientError, WaitedTooLong
from souverix.formatting import enum_field_name, format_count, format_duration, format_size
from souverix.scripts import MAX_TIMEOUT_S
from souverix.v1 import command_pb2

#: Extra wait for results to propagate back from the delivering controller.
WAIT_MARGIN_S = 30.0
#: How long after a script's timeout its controller still waits for the result.
RESULT_GRACE_S = 60.0
#: The summary has at most this many rows, each of which names at most `MAX_NODES_PER_GROUP` nodes.
MAX_GROUPS = 20
MAX_NODES_PER_GROUP = 5
#: The summary quotes at most this many characters of a group's output.
MAX_EXCERPT_CHARS = 60

# Labels are indented less than output, so that a script cannot imitate a label or another node's heading.
_LABEL_INDENT = "  "
_OUTPUT_INDENT = "    "


def format_counts(counts_by_state: Mapping[str, int]) -> str:
    """Formats target counts, such as "1 PENDING, 2 SUCCEEDED"."""
    return ", ".join(f"{count} {state}" for state, count in counts_by_state.items())


def _format_output(result: CommandResult) -> str:
    """Formats the output of an action other than a script as "key=value" pairs, without repeating the node."""
    return ", ".join(
        f"{key}={json.dumps(value, sort_keys=True) if isinstance(value, dict | list) else value}"
        for key, value in sorted(result.output.items())
        if value not in ("", None) and key != "node"
    )


def summarize_delivery(delivery: command_pb2.Delivery) -> str:
    """Describes a node's result in one line, or names the group that blocks the command."""
    if delivery.blocking_group:
        return f"blocked by redundancy group {delivery.blocking_group}"
    result = CommandResult.from_delivery(delivery)
    return _summarize(result) or _format_output(result)


def _summarize(result: CommandResult) -> str:
    """Describes how a command ended, followed by the start of a script's output, or of its errors if it failed."""
    first, second = (result.stdout, result.stderr) if result.succeeded else (result.stderr, result.stdout)
    text = first.strip() or second.strip() or ("" if result.json is None else json.dumps(result.json))
    start = text.partition("\n")[0][:MAX_EXCERPT_CHARS]
    excerpt = " ".join(start.split()) + ("" if start == text else "…")
    return ": ".join(filter(None, [_describe_ending(result), excerpt]))


def _describe_ending(result: CommandResult) -> str:
    if result.exit_code is not None or result.signal:
        ending = f"killed by {result.signal}" if result.signal else f"exit code {result.exit_code}"
        return f"timed out, {ending}" if result.timed_out else ending
    return result.error


def print_result(output: Output, result: CommandResult, same_as: str = "") -> None:
    """Prints a heading for a node, followed by its output. Output of several lines is replaced by `same_as`, a node."""
    details = [
        result.reason,
        _describe_ending(result),
        "" if result.duration_s is None else format_duration(result.duration_s),
        _format_output(result),
    ]
    lines = list(_format_script_output(result))
    if same_as and len(lines) > 1:
        lines = [f"{_LABEL_INDENT}same output as {same_as}"]
    output.wrapped_line(result.node, build_status_cell(result.state), *filter(None, details))
    output.block(lines)


def _format_script_output(result: CommandResult) -> Iterator[str]:
    yield from _indent(result.stdout)
    for label, text in (("stderr", result.stderr), ("json", "" if result.json is None else write_yaml(result.json))):
        if text:
            yield f"{_LABEL_INDENT}{label}:"
            yield from _indent(text)
    for stream, byte_count in (("stdout", result.stdout_dropped_bytes), ("stderr", result.stderr_dropped_bytes)):
        if byte_count:
            yield f"{_LABEL_INDENT}truncated: {format_size(byte_count)} dropped from {stream}"
    if result.json_error:
        yield f"{_LABEL_INDENT}json dropped: {result.json_error}"
    if result.restricting_domain:
        yield (
            f"{_LABEL_INDENT}output withheld by the data policy of {result.restricting_domain}: "
            "users of that domain can read it at the node's controller"
        )
    elif result.output_withheld:
        yield f"{_LABEL_INDENT}output withheld: it requires the operator role in the node's domain"


def _indent(text: str) -> Iterator[str]:
    for line in text.removesuffix("\n").split("\n") if text else ():
        yield (_OUTPUT_INDENT + line.removesuffix("\r").expandtabs()).rstrip(" ")


class _Group(NamedTuple):
    """A row of the summary: the nodes that have the same result."""

    state: str
    text: str
    nodes: list[str]


class _ResultPrinter:
    """Prints results as they arrive, and groups the identical ones for the summary."""

    def __init__(self, output: Output, progress: CommandProgress) -> None:
        self._output = output
        self._progress = progress
        self._groups: dict[str, _Group] = {}
        #: The number of finished nodes in each state.
        self.counts: Counter[str] = Counter()

    def add(self, delivery: command_pb2.Delivery) -> None:
        """Prints a node's final delivery."""
        result = CommandResult.from_delivery(delivery)
        self.counts[result.state] += 1
        if not self._output.is_table:
            self._output.stream_message(delivery)
            return
        # The output of other actions has times and sizes, which would give every node a group of its own.
        shared = replace(result, node="", duration_s=None, output={}, json=json.dumps(result.json, sort_keys=True))
        group = self._groups.setdefault(repr(shared), _Group(result.state, _summarize(result) or result.reason, []))
        print_result(self._output, result, same_as=group.nodes[0] if group.nodes else "")
        group.nodes.append(result.node)

    def show_progress(self) -> None:
        """Updates the progress line."""
        self._output.show_status(self._format_totals())

    def finish(self) -> None:
        """Prints the unfinished nodes, and for text output, the summary."""
        self._output.clear_status()
        if not self._output.is_table:
            for delivery in self._progress.pending.values():
                self._output.stream_message(delivery)
        elif self._progress.pending or self.counts.total() > 1:
            self._print_summary()

    def _print_summary(self) -> None:
        groups = sorted(
            [*self._groups.values(), *self._group_pending()],
            key=lambda group: (group.state == "SUCCEEDED", -len(group.nodes), min(group.nodes)),
        )
        rows: list[list[Cell]] = [
            [str(len(nodes)), build_status_cell(state), format_nodes(sorted(nodes), MAX_NODES_PER_GROUP), text]
            for state, text, nodes in groups[:MAX_GROUPS]
        ]
        if self._groups:
            self._output.line()
        self._output.open_table([Key("COUNT"), Key("STATE"), "NODES", Abridged("RESULT")])(rows)
        if omitted := groups[MAX_GROUPS:]:
            node_count = format_count(sum(len(group.nodes) for group in omitted), "node")
            self._output.line(f"and {format_count(len(omitted), 'other result')} from {node_count}")
        self._output.line(self._format_totals())
        if any(delivery.reason == "WAITS_FOR_BACKLOG" for delivery in self._progress.pending.values()):
            self._output.note(
                "WAITS_FOR_BACKLOG: the command is held until the rest of a sync backlog or bundle has arrived; "
                "run `souverixctl federation status` at the node's controller"
            )

    def _group_pending(self) -> list[_Group]:
        nodes_by_status: dict[tuple[str, str], list[str]] = {}
        for node, delivery in self._progress.pending.items():
            text = "waiting for a bundle" if node in self._progress.behind_air_gap else summarize_delivery(delivery)
            nodes_by_status.setdefault((enum_field_name(delivery, "state"), text or delivery.reason), []).append(node)
        return [_Group(*status, nodes) for status, nodes in nodes_by_status.items()]

    def _format_totals(self) -> str:
        finished_count = self.counts.total()
        target_count = finished_count + self._progress.remaining_count
        finished = f"{finished_count} of {format_count(target_count, 'node')} finished"
        return f"{finished}: {format_counts(self.counts)}" if self.counts else finished


def note_hidden_targets(output: Output, command: command_pb2.Command) -> None:
    """Says how many targets the output omits, if any."""
    if command.hidden_target_count:
        output.note(
            f"not shown: {format_count(command.hidden_target_count, 'target')} in other domains; a user with access to "
            f"those domains can read all results at {command.issuing_controller}"
        )
    if command.has_unknown_targets:
        output.warn(describe_unknown_targets(command))


def follow_results(
    session: Session, command: command_pb2.Command, timeout_s: float | None, *, age_s: float, waits_for_bundles: bool
) -> None:
    """Prints a command's results as they arrive. Returns only if every target that is not hidden has succeeded.

    Args:
        session: The CLI session.
        command: The command, as returned by IssueCommand or GetCommand.
        timeout_s: How long to wait. By default, the wait ends when the awaited nodes' lifetime and timeout have passed.
        age_s: How long ago the command was issued.
        waits_for_bundles: Whether to wait for nodes behind an air gap.

    Raises:
        WaitedTooLong: If the wait timed out.
        ResultsAwaitBundle: If the remaining nodes are behind an air gap, and all others have succeeded.
        ClientError: If a target has not succeeded, or the results cannot be read.
    """
    output, resume = session.output, f"souverixctl command results {command.id}"
    progress = CommandProgress(command)
    printer = _ResultPrinter(output, progress)
    replies = (
        _watch_while_results_are_due(session, command, progress, age_s, waits_for_bundles=waits_for_bundles)
        if timeout_s is None
        else session.connection.watch(command_pb2.WatchDeliveriesRequest(name=command.name), timeout_s)
    )
    try:
        printer.show_progress()
        for reply in replies:
            if (delivery := progress.update(reply)) is not None:
                printer.add(delivery)
            if progress.is_over or (progress.awaits_only_bundles and not waits_for_bundles):
                break
            printer.show_progress()
    except KeyboardInterrupt, ApiError:
        printer.finish()
        output.note(f"no result yet from {progress.describe_remaining()}; to resume, run: {resume}", "")
        raise
    printer.finish()
    note_hidden_targets(output, command)

    queued, after_import = "", f"carry a bundle to the site and another one back, and then run: {resume}"
    if progress.awaits_only_bundles and not waits_for_bundles:
        queued = f"command {command.id} is queued for {progress.describe_remaining()} behind an air gap"
    elif not progress.is_over:
        raise WaitedTooLong(
            f"timed out waiting for command {command.id}: no result from {progress.describe_remaining()}",
            f"the command was not cancelled, and results can still arrive; to resume, run: {resume}",
        )
    if printer.counts["SUCCEEDED"] < printer.counts.total():
        if queued:
            output.warn(f"{queued}; {after_import}")
        raise ClientError(f"command {command.id}: {format_counts(printer.counts)}")
    if queued:
        raise ResultsAwaitBundle(queued, after_import)


def _watch_while_results_are_due(
    session: Session, command: command_pb2.Command, progress: CommandProgress, age_s: float, *, waits_for_bundles: bool
) -> Iterator[command_pb2.WatchDeliveriesResponse]:
    """Yields watch replies until the lifetime has passed, and then the timeout on each node that has the command.

    A node without a result may still have run the command, for example in a disconnected zone.
    """
    start_limit_s = max(0.0, _estimate_completion_s(command, waits_for_bundles) - age_s) + WAIT_MARGIN_S
    start_deadline_s = time.monotonic() + start_limit_s
    request = command_pb2.WatchDeliveriesRequest(name=command.name)
    for reply in session.connection.watch(request, start_limit_s + MAX_TIMEOUT_S + RESULT_GRACE_S):
        yield reply
        if reply.bookmark and (overdue_s := time.monotonic() - start_deadline_s) >= 0:
            # A script that starts just before the expiry can still run until its own timeout.
            timeouts_s = [
                (delivery.timeout.ToSeconds() or MAX_TIMEOUT_S) + RESULT_GRACE_S
                for node, delivery in progress.pending.items()
                if delivery.state == command_pb2.DELIVERY_STATE_DISPATCHED
                and (waits_for_bundles or node not in progress.behind_air_gap)
            ]
            if overdue_s >= max(timeouts_s, default=0):
                return


def _estimate_completion_s(command: command_pb2.Command, waits_for_bundles: bool) -> float:
    """Returns the seconds from a command's issue time to its expiry or its last expected result, whichever is later."""
    expire_time = command.expire_time if waits_for_bundles else command.connected_expire_time
    end_ms: int = max(when.ToMilliseconds() for when in (expire_time, *(wait.result_time for wait in command.waits)))
    return max(0.0, (end_ms - command.issue_time.ToMilliseconds()) / 1000)
