"""`souverixctl command`, and the verbs that list, watch and wait for node commands."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.confirmation import MAX_NODES_WITHOUT_PROMPT, confirm, dry_run, yes_option
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import duration_seconds, format_age, format_time, format_time_with_age, parse_duration
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, format_due_time, present_details, present_rows, present_write, show_table
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait, check_fields
from souverix.client import Client
from souverix.client.errors import BadInput, ClientError, WaitedTooLong
from souverix.formatting import (
    enum_field_name,
    format_count,
    format_duration,
    format_exact_duration,
    format_whole_duration,
    normalize_numbers,
)
from souverix.settings.options import combined, option
from souverix.v1 import command_pb2

# Extra wait after a command expires, so that results can propagate back from the delivering controller.
WAIT_MARGIN_S = 30.0
#: The maximum number of delays to print. Delays that require user action are printed first.
MAX_DELAYS_SHOWN = 5

#: Added to the expected delivery time when suggesting a TTL, in case the link comes up late.
TTL_MARGIN_S = 300


def _format_progress(command: command_pb2.Command) -> str:
    progress = f"{command.finished_target_count}/{command.target_count}"
    is_cancelling = command.cancel_requested and not command.done
    return f"{progress} cancellation requested" if is_cancelling else progress


def _format_expiry(command: command_pb2.Command) -> str:
    """Formats the expiry time, such as "in 5m" or "45s ago"."""
    text = format_age(command.expire_time)
    return text if text.startswith("in ") or not command.HasField("expire_time") else f"{text} ago"


def _format_delivery_states(command: command_pb2.Command) -> str:
    """Formats the target counts by delivery state, such as "1 PENDING, 2 SUCCEEDED"."""
    return _format_counts({field.name.upper(): count for field, count in command.deliveries.ListFields()})


def _format_counts(counts_by_state: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {state}" for state, count in counts_by_state.items())


def _format_result(delivery: command_pb2.Delivery) -> str:
    """Formats a node's error message, its output as "key=value" pairs, or the group that blocks the command."""
    if delivery.blocking_group:
        return f"blocked by redundancy group {delivery.blocking_group}"
    outputs = sorted(normalize_numbers(as_document(delivery.output)).items())
    text = ", ".join(
        f"{key}={json.dumps(value, sort_keys=True) if isinstance(value, dict | list) else value}"
        for key, value in outputs
        if value not in ("", None)
    )
    return delivery.error_message or text


COLUMNS: Columns = {
    "COMMAND": "id",
    "ACTION": lambda issued: options.to_kebab_case(issued.action.WhichOneof("action") or ""),
    Minor("SEMANTICS"): "semantics",
    Minor("BY"): "principal",
    "ISSUED": "issue_time",
    Minor("EXPIRES"): _format_expiry,
    "DONE": _format_progress,
    "STATES": _format_delivery_states,
}
DELIVERY_COLUMNS: Columns = {
    "NODE": "node",
    "STATE": "state",
    "REASON": "reason",
    "ATTEMPTS": "attempts",
    "AGE": "update_time",
    Abridged("RESULT"): _format_result,
    "FLAGS": lambda delivery: "late result" if delivery.late_result else "",
}

UNSUCCESSFUL_STATES = (
    command_pb2.DELIVERY_STATE_PENDING,
    command_pb2.DELIVERY_STATE_DISPATCHED,
    command_pb2.DELIVERY_STATE_FAILED,
    command_pb2.DELIVERY_STATE_EXPIRED,
    command_pb2.DELIVERY_STATE_CANCELLED,
    command_pb2.DELIVERY_STATE_REJECTED,
    command_pb2.DELIVERY_STATE_INDETERMINATE,
)

FORECAST_COLUMNS: Columns = {
    "DOMAIN": "domain",
    "READY": "ready_count",
    "BLOCKED": "blocked_count",
    "NOT CONNECTED": "waiting_count",
    "ISOLATED": "isolated_count",
    "IN MAINTENANCE": "maintenance_count",
}

group = Verbs(
    "command",
    help="Send commands to nodes.\n\n"
    "Connect to the nodes' own controller or any upstream controller. The output includes the "
    "command ID, which you can pass to `get command` to see the results.\n\n"
    "--dry-run sends nothing and shows how many nodes would receive the command. Nodes that are "
    "offline, or blocked by a freeze or by constraints, receive the command later unless it expires "
    "first. Isolated nodes reject it.\n\n"
    "\b\n"
    "souverixctl command ping a1-gw-1 --wait\n"
    "souverixctl command ping --filter 'version < 2.0' --dry-run\n"
    "souverixctl get commands --open",
)

COMMANDS = Resource(
    message=command_pb2.Command,
    noun="command",
    plural="commands",
    names="commands/*",
    metavar="COMMAND",
    example="6f3c…",
    columns=COLUMNS,
)


def _check_wait_conditions(client: Client, name: str, conditions: Sequence[str]) -> str:
    """Checks the `wait` conditions for a command, and returns the reason to keep waiting or an empty string.

    Satisfied conditions are confirmed against up-to-date data, unless all results are already final.
    """
    unmet_conditions = check_fields(COMMANDS, client, name, conditions)
    command = client.call(command_pb2.GetCommandRequest(name=name)).command
    if unmet_conditions:
        return format_delivery_delay(command.waits[0]) if command.waits else unmet_conditions
    is_final = command.done and not command.deliveries.indeterminate
    with Client(replace(client.context, current=not is_final)) as confirming_client:
        return check_fields(COMMANDS, confirming_client, name, conditions)


add_wait(COMMANDS, "done=true", _check_wait_conditions, current=False)
_issue_options = combined(
    click.argument("nodes", nargs=-1, metavar="[NODE]..."),
    options.target_options,
    option(
        "--at-most-once",
        "Never resend the command. By default, it is resent on every reconnect until the node has received it.",
        "semantics",
        flag_value="AT_MOST_ONCE",
    ),
    option(
        "--ttl DURATION",
        "Time until the command expires, up to 30d. Default: 5m plus the expected delivery delay "
        "from periodic syncs and scheduled connections. Delays over 25h (1h with --at-most-once) are "
        "not added to the default. Nodes behind an air gap get twice its sync frequency in addition, "
        "or 14d if it has none.",
        type=parse_duration,
    ),
    option("--wait", "Wait for all targets to finish. Exits with code 1 if any target does not succeed."),
    option(
        "--wait-timeout DURATION",
        "Timeout for --wait. On timeout, the exit code is 7 and the command keeps running. Default: "
        f"{WAIT_MARGIN_S:g}s after the command's expiry or its last expected result, whichever is "
        "later.",
        type=parse_duration,
    ),
    options.reason_option,
    options.write_options,
)
_override_option = option("--override-constraints REASON", options.OVERRIDE_HELP)


def _issue_command(session: Session, action: command_pb2.Action, option_values: dict[str, Any]) -> None:
    """Sends an action to the selected nodes, handling confirmation, --dry-run and --wait."""
    nodes, domain = option_values["nodes"], option_values["domain"]
    if bool(nodes) == bool(domain or option_values["filter"]):
        raise BadInput(
            "no target nodes specified" if not nodes else "node names cannot be combined with --domain or --filter",
            "either list the nodes, or select them with --filter or --domain (add --subtree to include subdomains)",
        )
    if option_values["include_subtree"] and not domain:
        raise BadInput("--subtree requires --domain")
    semantics = option_values.pop("semantics") or "AT_LEAST_ONCE"
    request = command_pb2.IssueCommandRequest(action=action, semantics=f"DELIVERY_SEMANTICS_{semantics}")
    apply_options(request.targets, {**option_values, "nodes": [node.removeprefix("nodes/") for node in nodes]})
    apply_options(request, option_values)
    has_few_targets = 0 < len(nodes) <= MAX_NODES_WITHOUT_PROMPT
    # Read-only actions have no --yes option. For other actions, count the targets with a dry run before prompting.
    if not (has_few_targets or option_values.get("yes", True) or option_values["validate_only"]):
        confirm(session, dry_run(session, request).command.target_count, option_values)
    reply = session.connection.call(request)
    print_delivery_delays(session, reply.command)
    if option_values["validate_only"]:
        present_rows(session, reply, FORECAST_COLUMNS, reply.forecasts)
        session.output.note(
            f"the command would be sent to {format_count(reply.command.target_count, 'node')}; nothing was sent"
        )
        return
    if option_values["wait"]:
        wait_timeout = option_values["wait_timeout"]
        _wait_for_command(
            session,
            reply.command,
            duration_seconds(wait_timeout) if wait_timeout else estimate_completion_s(reply.command) + WAIT_MARGIN_S,
        )
        return
    present_write(session, reply, _format_issued_message(reply.command))
    session.output.note(f"to watch its progress, run: souverixctl get command {reply.command.id} -w")


def _format_issued_message(command: command_pb2.Command) -> str:
    return f"command {command.id} issued to {format_count(command.target_count, 'node')}"


def _watch_deliveries(
    session: Session, command: command_pb2.Command, timeout_s: float | None = None
) -> Iterator[tuple[command_pb2.WatchDeliveriesResponse, Counter[str]]]:
    """Yields each delivery update with the counts of finished targets by state.

    Stops when all targets have finished or `timeout_s` has elapsed.
    """
    final_states: dict[str, str] = {}
    state_counts: Counter[str] = Counter()
    for reply in session.connection.watch(command_pb2.WatchDeliveriesRequest(name=command.name), timeout_s):
        delivery = reply.changed
        if delivery.node in final_states:
            state_counts -= Counter([final_states.pop(delivery.node)])
        if delivery.state > command_pb2.DELIVERY_STATE_DISPATCHED:
            final_states[delivery.node] = enum_field_name(delivery, "state")
            state_counts[final_states[delivery.node]] += 1
        yield reply, state_counts
        if len(final_states) >= command.target_count and not reply.awaits_late_results:
            return


def _wait_for_command(session: Session, command: command_pb2.Command, timeout_s: float) -> None:
    """Waits for a command to finish, showing progress, and then prints its deliveries.

    For a command with many targets, only unsuccessful deliveries are printed. Raises ClientError unless all targets
    succeeded.
    """
    session.output.note(_format_issued_message(command))
    with session.output.progress() as progress:
        task = progress.add_task(command.id, total=command.target_count or None)
        for _, state_counts in _watch_deliveries(session, command, timeout_s):
            progress.update(
                task, completed=state_counts.total(), description=_format_counts(state_counts) or command.id
            )
    latest_command = _present_command(
        session, command.name, only_failed=command.target_count > MAX_NODES_WITHOUT_PROMPT
    )
    if not latest_command.done:
        raise WaitedTooLong(
            f"command {command.id} did not finish within {format_duration(timeout_s)}",
            f"the command is still in progress; to watch it, run: souverixctl get command {command.id} -w",
        )
    _require_success(latest_command)


def _require_success(command: command_pb2.Command) -> None:
    if command.deliveries.succeeded < command.target_count:
        raise ClientError(
            f"command {command.id}: {_format_delivery_states(command)}",
            f"for each node's result, run: souverixctl describe command {command.id}",
        )


@group.command("ping")
@option("--text TEXT", "Text for the nodes to echo back, up to 1 KiB.", "payload", default="")
@_issue_options
def ping(session: Session, payload: str, **option_values: Any) -> None:
    """Ping nodes to test round-trip connectivity.

    \b
    souverixctl command ping a1-gw-1 a1-gw-2 --wait
    souverixctl command ping --domain region-a --subtree --at-most-once --ttl 1h
    """
    _issue_command(session, command_pb2.Action(ping=command_pb2.Ping(payload=payload)), option_values)


@group.command("refresh-inventory")
@_issue_options
def refresh_inventory(session: Session, **option_values: Any) -> None:
    """Make nodes rescan their inventory and send a full report, even if nothing has changed.

    \b
    souverixctl command refresh-inventory --domain edge-zone-a1 --wait
    """
    action = command_pb2.Action(refresh_inventory=command_pb2.RefreshInventory())
    _issue_command(session, action, option_values)


@group.command("apply-desired")
@_issue_options
@yes_option
def apply_desired(session: Session, **option_values: Any) -> None:
    """Repair drift once, by resending each node's assigned configuration and component versions.

    Edits are delivered without this command. A node repeats an update that failed, unless a rollout started it; use
    `rollout retry` in that case. Unless a rollout is updating the node, components whose health is FAILED are
    restarted. Delivery to a node is deferred while changes to it are blocked, so choose a --ttl long enough to reach
    the next maintenance window.

    \b
    souverixctl command apply-desired a1-gw-1 --wait
    souverixctl command apply-desired --domain region-a --subtree --wait
    """
    _issue_command(session, command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState()), option_values)


@group.command("restart")
@option("--component NAME", "Restart this component. Default: the agent.", default="")
@_override_option
@_issue_options
@yes_option
def restart(session: Session, component: str, **option_values: Any) -> None:
    """Restart the agent or a component on nodes.

    An agent reports the result after it reconnects. A component is restarted by its updater and must be healthy
    afterwards.

    \b
    souverixctl command restart a1-gw-1 --wait
    souverixctl command restart --component gateway --filter 'version < 2.0' --dry-run
    """
    _issue_command(session, command_pb2.Action(restart=command_pb2.Restart(component=component)), option_values)


@group.command("collect-logs")
@_issue_options
@yes_option
def collect_logs(session: Session, **option_values: Any) -> None:
    """Collect the logs listed in each node's agent configuration.

    Each node packs the tail of its logs into an archive that you can then download.

    \b
    souverixctl command collect-logs a1-gw-1 --wait
    souverixctl get blob a1-gw-1 --name logs --out logs.tar.gz
    """
    _issue_command(session, command_pb2.Action(collect_logs=command_pb2.CollectLogs()), option_values)


@group.command("run-script")
@option("--script NAME", "Name of a script defined in the agent configuration.", required=True)
@_override_option
@_issue_options
@yes_option
def run_script(session: Session, script: str, **option_values: Any) -> None:
    """Run a script on nodes. The script must be allowed in each node's agent configuration.

    The result contains the tail of the script's output. Use `describe command` to see the full result.

    \b
    souverixctl command run-script a1-gw-1 --script clean-cache --wait
    souverixctl command run-script --domain region-a --subtree --script clean-cache --at-most-once
    """
    _issue_command(session, command_pb2.Action(run_script=command_pb2.RunScript(script=script)), option_values)


@group.command("cancel")
@COMMANDS.argument
@options.reason_option
@options.change_options
def cancel(session: Session, **option_values: Any) -> None:
    """Cancel a command. Nodes that have already received it are asked to stop.

    COMMAND is an ID from `get commands`. Exits with code 4 if the command has already finished.

    \b
    souverixctl command cancel 6f3c… --reason "wrong zone"
    """
    reply = send(session, command_pb2.CancelCommandRequest(), option_values)
    outcome = f"cancellation of {reply.command.id} requested; now {_format_delivery_states(reply.command)}"
    present_write(session, reply, outcome)


@verbs.get.command("commands")
@COMMANDS.optional_argument
@options.scope_options
@option("--node NODE", "Show only commands that target this node.")
@option("--open", "Show only unfinished commands.", "only_open")
@listing.options(command_pb2.ListCommandsRequest, watch=True)
def get_commands(session: Session, name: str, only_open: bool, **option_values: Any) -> None:
    """List commands, newest first, or show one command's status on each target.

    -w requires a command ID. The watch ends when the command finishes, and exits with code 1 if any target did not
    succeed.

    \b
    souverixctl get commands --open
    souverixctl get command 6f3c… -w
    """
    if name and COMMANDS.is_single_watch(option_values):
        _watch_command(session, name)
    elif name:
        _present_command(session, name)
    elif option_values["watch"]:
        raise BadInput("--watch requires a command ID", "find the ID with `souverixctl get commands`")
    else:
        states = ("PENDING", "DISPATCHED") if only_open else ()
        request = command_pb2.ListCommandsRequest()
        listing.send_list(session, request, {**option_values, "states": states}, COLUMNS, "no commands")


@verbs.describe.command("command")
@COMMANDS.argument
def describe_command(session: Session, name: str) -> None:
    """Show a command in detail, including each node's result.

    \b
    souverixctl describe command 6f3c…
    """
    _present_command(session, name, detailed=True)


def _watch_command(session: Session, name: str) -> None:
    command = _fetch_command(session, name)
    print_delivery_delays(session, command)
    replies = (reply for reply, _ in _watch_deliveries(session, command))
    listing.print_changes(session, replies, DELIVERY_COLUMNS)
    _require_success(_fetch_command(session, name))


def _fetch_command(session: Session, name: str) -> command_pb2.Command:
    return session.connection.call(command_pb2.GetCommandRequest(name=name)).command


def _present_command(
    session: Session, name: str, *, detailed: bool = False, only_failed: bool = False
) -> command_pb2.Command:
    """Prints a command and its deliveries, and returns the command. `only_failed` applies only to table output."""
    command = _fetch_command(session, name)
    request = command_pb2.ListDeliveriesRequest(name=name)
    if only_failed and session.output.is_table:
        request.states.extend(UNSUCCESSFUL_STATES)
    deliveries = session.connection.fetch_all(request, 0)
    if not session.output.is_table:
        session.output.document({"command": as_document(command), **as_document(deliveries)})
    elif detailed:
        for message in (command, deliveries):
            present_details(session, message, message)
    else:
        show_table(session, COLUMNS, [command])
        if session.output.rows_only:
            return command
        if command.HasField("cancel_time"):
            cancel_time, reason = (
                format_time_with_age(command.cancel_time),
                command.cancel_reason or "no reason given",
            )
            session.output.line(f"cancellation requested {cancel_time} by {command.cancel_principal}: {reason}")
        session.output.line()
        empty_note = "all nodes succeeded" if only_failed else "no deliveries recorded yet"
        show_table(session, DELIVERY_COLUMNS, deliveries.deliveries, empty_note)
        print_delivery_delays(session, command)
    return command


def format_delivery_delay(delay: command_pb2.CommandWait) -> str:
    """Describes a delivery delay: the affected nodes, the cause and the expected times."""
    text = f"{format_count(delay.node_count, 'node')} in {delay.domain} ({delay.cause})"
    if not delay.HasField("delivery_time"):
        return f"{text}: delivery time unknown"
    delivery_time, result_time = format_due_time(delay, "delivery_time"), format_due_time(delay, "result_time")
    if delivery_time == "now":
        return f"{text}: result expected {result_time}"
    return f"{text}: delivery expected {delivery_time}" + (
        "" if delay.expires_first or result_time == delivery_time else f", result {result_time}"
    )


def print_delivery_delays(session: Session, command: command_pb2.Command) -> None:
    """Prints a command's delivery delays, as warnings if the command could expire before it is delivered."""
    delays = sorted(command.waits, key=lambda delay: (not delay.expires_first, delay.HasField("delivery_time")))
    ttl_ms = command.expire_time.ToMilliseconds() - command.issue_time.ToMilliseconds()
    ttl_description = f"TTL is {format_whole_duration(ttl_ms / 1000)} (expires at {format_time(command.expire_time)})"
    for delay in delays[:MAX_DELAYS_SHOWN]:
        if delay.expires_first:
            required_ttl_s = delay.delivery_time.seconds - command.issue_time.seconds + TTL_MARGIN_S
            suggested_ttl = format_exact_duration(math.ceil(required_ttl_s / 60) * 60)
            session.output.warn(
                f"the command will expire before it reaches {format_delivery_delay(delay)}, but its {ttl_description}. "
                f"Reissue it for these nodes with --ttl {suggested_ttl}"
            )
        elif delay.HasField("delivery_time") or delay.air_gapped:
            session.output.note(f"waiting for {format_delivery_delay(delay)}; the command's {ttl_description}")
        else:
            session.output.warn(
                f"waiting for {format_delivery_delay(delay)}; the command's {ttl_description}. Check the link with "
                "`souverixctl federation status`, and use a longer --ttl if the outage may continue"
            )
    if len(delays) > MAX_DELAYS_SHOWN:
        omitted_text = format_count(len(delays) - MAX_DELAYS_SHOWN, "more delay")
        session.output.note(f"{omitted_text} not shown; see: souverixctl describe command {command.id}")


def estimate_completion_s(command: command_pb2.Command) -> float:
    """Returns the seconds from a command's issue time to its expiry or its last expected result, whichever is later."""
    times = (command.expire_time, *(wait.result_time for wait in command.waits))
    end_ms: int = max(timestamp.ToMilliseconds() for timestamp in times)
    return max(0.0, (end_ms - command.issue_time.ToMilliseconds()) / 1000)
