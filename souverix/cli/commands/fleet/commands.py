"""`souverixctl command`, and the verbs that list, watch and wait for node commands."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.fleet.cancellation import cancel
from souverix.cli.commands.fleet.command_results import (
    follow_results,
    format_counts,
    note_hidden_targets,
    print_result,
    summarize_delivery,
)
from souverix.cli.commands.fleet.scripts import build_script_action, script_options
from souverix.cli.confirmation import MAX_NODES_WITHOUT_PROMPT, confirm, dry_run, prompt, yes_option
from souverix.cli.errors import NotFound
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import duration_seconds, format_age, format_time, format_time_with_age, parse_duration
from souverix.cli.requests import apply_options
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, format_due_time, present_details, present_rows, present_write, show_table
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait, check_fields
from souverix.client import Client, CommandResult
from souverix.client.command_results import (
    CommandProgress,
    count_visible_targets,
    describe_unknown_targets,
    format_nodes,
)
from souverix.client.errors import BadInput, ClientError
from souverix.command_reasons import INTERRUPTED
from souverix.formatting import enum_field_name, format_count, format_exact_duration, format_whole_duration
from souverix.settings.options import combined, option
from souverix.v1 import command_pb2

#: The maximum number of delays to print. Delays that require user action are printed first.
MAX_DELAYS_SHOWN = 5

#: Added to the expected delivery time when suggesting a TTL, in case the link comes up late.
TTL_MARGIN_S = 300


def _format_progress(command: command_pb2.Command) -> str:
    progress = f"{command.finished_target_count}/{count_visible_targets(command)}"
    is_cancelling = command.cancel_requested and not command.done
    return f"{progress} cancellation requested" if is_cancelling else progress


def _format_expiry(command: command_pb2.Command) -> str:
    """Formats the expiry time, such as "in 5m" or "45s ago"."""
    text = format_age(command.expire_time)
    return text if text.startswith("in ") or not command.HasField("expire_time") else f"{text} ago"


def _format_delivery_states(command: command_pb2.Command) -> str:
    """Formats the target counts by delivery state, such as "1 PENDING, 2 SUCCEEDED"."""
    return format_counts({field.name.upper(): count for field, count in command.deliveries.ListFields()})


def _format_action(command: command_pb2.Command) -> str:
    """Formats a command's action, such as "ping" or "run-script disk"."""
    kind = options.to_kebab_case(command.action.WhichOneof("action") or "")
    return f"{kind} {command.action.run_script.script}".strip()


COLUMNS: Columns = {
    "COMMAND": "id",
    "ACTION": _format_action,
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
    Abridged("RESULT"): summarize_delivery,
}

#: The states that --failed-in selects, unless the command was interrupted.
_FAILED_STATES = (
    command_pb2.DELIVERY_STATE_FAILED,
    command_pb2.DELIVERY_STATE_REJECTED,
    command_pb2.DELIVERY_STATE_EXPIRED,
)
#: The states in which a command has not succeeded, but may have done its work or may still do it.
_UNCERTAIN_STATES = (
    command_pb2.DELIVERY_STATE_PENDING,
    command_pb2.DELIVERY_STATE_DISPATCHED,
    command_pb2.DELIVERY_STATE_CANCELLED,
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
    "command ID, which you can pass to `command results` to see the results.\n\n"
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
    if unmet_conditions and command.has_unknown_targets:
        return f"{unmet_conditions}: {describe_unknown_targets(command)}"
    if unmet_conditions:
        return format_delivery_delay(command.waits[0]) if command.waits else unmet_conditions
    is_final = command.done and not command.deliveries.indeterminate
    with Client(replace(client.context, current=not is_final)) as confirming_client:
        return check_fields(COMMANDS, confirming_client, name, conditions)


add_wait(COMMANDS, "done=true", _check_wait_conditions, current=False)
_wait_options = combined(
    option(
        "--wait-for-bundles",
        "Also wait for nodes behind an air gap. By default, the wait ends when only those remain, with exit code 13 "
        "if all others have succeeded.",
    ),
    option(
        "--wait-timeout DURATION",
        "How long to wait for results. On timeout, the exit code is 7 and the command keeps running. Default: until "
        "the TTL has passed, and then the timeout on any node that is running the command. The longer TTL of nodes "
        "behind an air gap counts only with --wait-for-bundles.",
        type=parse_duration,
    ),
)
_issue_options = combined(
    click.argument("nodes", nargs=-1, metavar="[NODE]..."),
    options.target_options,
    option(
        "--failed-in COMMAND",
        "Select the nodes where an earlier command is FAILED, REJECTED or EXPIRED. Nodes where it may have succeeded "
        "are left out.",
    ),
    option(
        "--at-most-once",
        "Never resend the command. By default, it is resent until the node has received it, and is repeated once if "
        "the agent or its host stops while it runs.",
        "semantics",
        flag_value="AT_MOST_ONCE",
    ),
    option(
        "--ttl DURATION",
        "Time until the command expires, up to 30d. Default: 5m plus the expected delivery delay "
        "from periodic syncs and scheduled connections. Delays over 25h (1h with --at-most-once) are "
        "not added to the default. Nodes behind an air gap or an opportunistic link get twice its sync frequency in "
        "addition. Without a frequency, they get 14d or 30m.",
        type=parse_duration,
    ),
    option(
        "--wait",
        "Print each node's result as it arrives, and then a summary. Exits with code 1 if any target does not succeed.",
    ),
    _wait_options,
    options.reason_option,
    options.write_options,
)
_override_option = option("--override-constraints REASON", options.OVERRIDE_HELP)


def _issue_command(session: Session, action: command_pb2.Action, option_values: dict[str, Any]) -> None:
    """Sends an action to the selected nodes, handling confirmation, --dry-run and --wait."""
    nodes, domain = option_values["nodes"], option_values["domain"]
    if (failed_in := option_values["failed_in"]) is not None:
        if nodes or domain or option_values["filter"]:
            raise BadInput("--failed-in cannot be combined with node names, --domain or --filter")
        nodes = _find_failed_nodes(session, options.full_name(COMMANDS.names, failed_in, COMMANDS.list_command))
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
    may_prompt = not (option_values.get("yes", True) or option_values["validate_only"])
    if may_prompt and action.apply_desired_state.lift_hold:
        request.targets.CopyFrom(command_pb2.Targets(nodes=_confirm_held_changes(session, request)))
    elif may_prompt and not has_few_targets:
        confirm(session, dry_run(session, request).command.target_count, option_values)
    reply = session.connection.call(request)
    if not may_prompt:
        _print_held_changes(session, reply.held_changes)
    if option_values["validate_only"]:
        print_delivery_delays(session, reply.command)
        present_rows(session, reply, FORECAST_COLUMNS, reply.forecasts)
        session.output.note(
            f"the command would be sent to {format_count(reply.command.target_count, 'node')}; nothing was sent"
        )
        return
    if option_values["wait"] or option_values["wait_for_bundles"]:
        session.output.note(_format_issued_message(reply.command))
        _follow_results(session, reply.command, option_values, age_s=0)
        return
    present_write(session, reply, _format_issued_message(reply.command))
    print_delivery_delays(session, reply.command)
    session.output.note(f"for the results, run: souverixctl command results {reply.command.id}")


def _confirm_held_changes(session: Session, request: command_pb2.IssueCommandRequest) -> list[str]:
    """Shows what lifting the holds would change, and returns the confirmed nodes. Raises the errors of `prompt`."""
    changes = dry_run(session, request).held_changes
    _print_held_changes(session, changes)
    nodes = [node for change in changes for node in change.nodes]
    prompt(format_count(len(nodes), "held node"))
    return nodes


def _print_held_changes(session: Session, changes: Sequence[command_pb2.HeldChange]) -> None:
    for change in changes:
        session.output.warn(f"{format_nodes(change.nodes)}: lifting the hold changes {change.description}")


def _find_failed_nodes(session: Session, name: str) -> list[str]:
    """Returns the nodes for --failed-in, and names those that it leaves out. Raises `NotFound` if there are none."""
    request = command_pb2.ListDeliveriesRequest(name=name, states=[*_FAILED_STATES, *_UNCERTAIN_STATES])
    failed_nodes: list[str] = []
    omitted_nodes: dict[str, list[str]] = {}
    for delivery in session.connection.fetch_all(request).deliveries:
        state = enum_field_name(delivery, "state")
        if delivery.reason == INTERRUPTED:  # A script that reboots its host fails in this way, despite doing its work.
            omitted_nodes.setdefault(f"{state} ({INTERRUPTED})", []).append(delivery.node)
        elif delivery.state in _FAILED_STATES:
            failed_nodes.append(delivery.node)
        else:
            omitted_nodes.setdefault(state, []).append(delivery.node)
    for state, nodes in omitted_nodes.items():
        session.output.warn(f"--failed-in leaves out {format_nodes(nodes)}, where the command is {state}")
    if not failed_nodes:
        raise NotFound(f"command {options.short_name(name)} has not failed on any node; nothing was sent")
    return failed_nodes


def _follow_results(
    session: Session, command: command_pb2.Command, option_values: Mapping[str, Any], age_s: float
) -> None:
    print_delivery_delays(session, command)
    timeout = option_values["wait_timeout"]
    timeout_s = None if timeout is None else duration_seconds(timeout)
    follow_results(session, command, timeout_s, age_s=age_s, waits_for_bundles=option_values["wait_for_bundles"])


def _format_issued_message(command: command_pb2.Command) -> str:
    return f"command {command.id} issued to {format_count(command.target_count, 'node')}"


def _require_success(command: command_pb2.Command) -> None:
    if command.deliveries.succeeded < count_visible_targets(command):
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
@option(
    "--lift-hold",
    "Select only the nodes that are held after a restore or an incomplete sync, and give them their assigned state "
    "and their held commands, even if these are outdated. Shows what will change, and always asks for confirmation. "
    "Requires the domain-admin role.",
)
@_issue_options
@yes_option
def apply_desired(session: Session, lift_hold: bool, **option_values: Any) -> None:
    """Repair drift once, by resending each node's assigned configuration and component versions.

    Edits are delivered without this command. A node repeats an update that failed, unless a rollout started it; use
    `rollout retry` in that case. Unless a rollout is updating the node, components whose health is FAILED are
    restarted. Delivery to a node is deferred while changes to it are blocked, so choose a --ttl long enough to reach
    the next maintenance window.

    \b
    souverixctl command apply-desired a1-gw-1 --wait
    souverixctl command apply-desired --domain region-a --subtree --wait
    souverixctl command apply-desired --domain edge-zone-a1 --lift-hold --dry-run
    """
    action = command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState(lift_hold=lift_hold))
    _issue_command(session, action, option_values)


@group.command("restart")
@option("--component NAME", "Restart this component. Default: the agent.")
@_override_option
@_issue_options
@yes_option
def restart(session: Session, component: str | None, **option_values: Any) -> None:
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
@option("--script NAME", "Name of the script. `describe node` lists a node's scripts.", required=True)
@script_options
@_override_option
@_issue_options
@yes_option
def run_script(session: Session, script: str, **option_values: Any) -> None:
    """Run a script on nodes. Each node's owner must have allowed it.

    The result has the script's exit code, its output and its structured result, also if the script fails.

    \b
    souverixctl command run-script a1-gw-1 --script clean-cache --at-most-once --wait
    souverixctl command run-script --domain shop --script diag/disks --param path=/var --read-only --wait
    """
    if option_values["read_only"]:
        option_values["yes"] = True  # It changes no node.
    _issue_command(session, build_script_action(script, option_values), option_values)


@group.command("results")
@COMMANDS.argument
@_wait_options
def results(session: Session, name: str, **option_values: Any) -> None:
    """Print a command's results, and wait for the remaining ones as --wait does.

    Use it to resume after Ctrl-C, a timeout or a bundle import. Exits with code 1 if any target does not succeed.

    \b
    souverixctl command results 6f3c…
    souverixctl command results 6f3c… --wait-for-bundles -o json
    """
    command = _fetch_command(session, name)
    _follow_results(session, command, option_values, age_s=max(0.0, time.time() - command.issue_time.ToSeconds()))


group.add_command(cancel)


@verbs.get.command("commands")
@COMMANDS.optional_argument
@options.scope_options
@option("--node NODE", "Show only commands that target this node.")
@option("--from-job JOB", "Show only the commands that run this job, as DOMAIN/ID.", "job")
@option("--open", "Show only unfinished commands.", "only_open")
@listing.options(command_pb2.ListCommandsRequest, watch=True)
def get_commands(session: Session, name: str, only_open: bool, **option_values: Any) -> None:
    """List commands, newest first, or show one command's status on each target.

    -w requires a command ID. The watch ends when the command finishes, and exits with code 1 if any target did not
    succeed.

    \b
    souverixctl get commands --open
    souverixctl get commands --from-job global/clean-caches --node a1-gw-1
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
        job = option_values.pop("job")
        request = command_pb2.ListCommandsRequest(job=job and options.full_name("domains/*/jobs/*", job, "get jobs"))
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
    listing.print_changes(session, _watch_until_over(session, command), DELIVERY_COLUMNS)
    command = _fetch_command(session, name)
    note_hidden_targets(session.output, command)
    _require_success(command)


def _watch_until_over(session: Session, command: command_pb2.Command) -> Iterator[command_pb2.WatchDeliveriesResponse]:
    """Yields the replies of a watch, which the controller would never end for a command with unknown targets."""
    progress = CommandProgress(command)
    for reply in session.connection.watch(command_pb2.WatchDeliveriesRequest(name=command.name)):
        yield reply
        progress.update(reply)
        if command.has_unknown_targets and progress.is_over:
            return


def _fetch_command(session: Session, name: str) -> command_pb2.Command:
    return session.connection.call(command_pb2.GetCommandRequest(name=name)).command


def _present_command(session: Session, name: str, *, detailed: bool = False) -> None:
    """Prints a command and its deliveries."""
    command = _fetch_command(session, name)
    deliveries = session.connection.fetch_all(command_pb2.ListDeliveriesRequest(name=name))
    if not session.output.is_table:
        session.output.document({"command": as_document(command), **as_document(deliveries)})
    elif detailed:
        script_results = [
            CommandResult.from_delivery(delivery)
            for delivery in deliveries.deliveries
            if delivery.HasField("script_result")
        ]
        for delivery in deliveries.deliveries:
            delivery.ClearField("script_result")  # Output is unreadable as a field, so it follows in blocks.
        for message in (command, deliveries):
            present_details(session, message, message)
        for result in script_results:
            session.output.line()
            print_result(session.output, result)
    else:
        show_table(session, COLUMNS, [command])
        if session.output.rows_only:
            return
        if command.HasField("cancel_time"):
            cancel_time, reason = (
                format_time_with_age(command.cancel_time),
                command.cancel_reason or "no reason given",
            )
            session.output.line(f"cancellation requested {cancel_time} by {command.cancel_principal}: {reason}")
        session.output.line()
        show_table(session, DELIVERY_COLUMNS, deliveries.deliveries, "no deliveries recorded yet")
        note_hidden_targets(session.output, command)
        print_delivery_delays(session, command)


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
    for delay in delays[:MAX_DELAYS_SHOWN]:
        ttl_ms = delay.expire_time.ToMilliseconds() - command.issue_time.ToMilliseconds()
        ttl_description = f"TTL is {format_whole_duration(ttl_ms / 1000)} (expires at {format_time(delay.expire_time)})"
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
