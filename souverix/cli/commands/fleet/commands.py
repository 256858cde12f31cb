"""Commands to nodes: issue, wait, watch, cancel, list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.fleet.command_waits import note_waits, result_expected_s, wait_text
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.component_options import (
    ComponentEdits,
    components_of,
    config_options,
    reported_components,
)
from souverix.cli.confirmation import FEW_NODES, confirm, dry_run, yes_option
from souverix.cli.documents import refuse_secret
from souverix.cli.encryption import for_domain, for_node
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time_with_age, parse_duration, seconds_of
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import (
    Columns,
    present_details,
    present_rows,
    present_write,
    show_table,
)
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait, check_fields
from souverix.client import Client
from souverix.client.errors import BadInput, ClientError, WaitedTooLong
from souverix.formatting import counted, enum_field_name, format_duration, whole_numbers
from souverix.settings.options import combined, option
from souverix.v1 import command_pb2, node_pb2

# A command expires at the controller that delivers it. The result needs some time to arrive here.
WAIT_MARGIN_S = 30.0


def _done(command: command_pb2.Command) -> str:
    done = f"{command.finished_target_count}/{command.target_count}"
    is_ending = command.cancel_requested and not command.done
    return f"{done} cancellation requested" if is_ending else done


def _states(command: command_pb2.Command) -> str:
    """Counts the targets by state: "1 PENDING, 2 SUCCEEDED"."""
    return _counts({field.name.upper(): n for field, n in command.deliveries.ListFields()})


def _counts(states: Mapping[str, int]) -> str:
    return ", ".join(f"{n} {state}" for state, n in states.items())


def _answer(delivery: command_pb2.Delivery) -> str:
    """Returns a node's error, or its answer as "key=value" pairs."""
    answers = sorted(whole_numbers(dict(delivery.output)).items())
    text = ", ".join(f"{key}={value}" for key, value in answers if value not in ("", None))
    return delivery.error_message or text


COLUMNS: Columns = {
    "COMMAND": "id",
    "ACTION": lambda issued: options.plain(issued.action.WhichOneof("action") or ""),
    Minor("SEMANTICS"): "semantics",
    Minor("BY"): "principal",
    "ISSUED": "issue_time",
    Minor("EXPIRES"): "expire_time",
    "DONE": _done,
    "STATES": _states,
}
DELIVERIES: Columns = {
    "NODE": "node",
    "STATE": "state",
    "REASON": "reason",
    "SENT": "attempts",
    "AGE": "update_time",
    Abridged("ANSWER"): _answer,
    "MARKS": lambda delivery: "late result" if delivery.late_result else "",
}

NOT_SUCCEEDED = (
    command_pb2.DELIVERY_STATE_PENDING,
    command_pb2.DELIVERY_STATE_DISPATCHED,
    command_pb2.DELIVERY_STATE_FAILED,
    command_pb2.DELIVERY_STATE_EXPIRED,
    command_pb2.DELIVERY_STATE_CANCELLED,
    command_pb2.DELIVERY_STATE_REJECTED,
    command_pb2.DELIVERY_STATE_INDETERMINATE,
)

FORECASTS: Columns = {
    "DOMAIN": "domain",
    "READY": "ready_count",
    "HELD": "blocked_count",
    "NOT CONNECTED": "waiting_count",
    "ISOLATED": "isolated_count",
    "IN MAINTENANCE": "maintenance_count",
}

group = Verbs(
    "command",
    help="Send commands to nodes.\n\n"
    "Ask the nodes' own controller, or one above it. The output contains the id of the command. `get command`"
    " with this id shows the results.\n\n"
    "With --dry-run, nothing is sent. It shows how many nodes would get the command, and how many would not. Nodes that"
    " are not connected, or are held by a freeze or by constraints, get it later, unless it has expired. Isolated"
    " nodes reject it.\n\n"
    "\b\nsouverixctl command ping a1-gw-1 --wait\n"
    "souverixctl command ping --filter 'version < 2.0' --dry-run\nsouverixctl get commands --open",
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


def _check(client: Client, name: str, conditions: Sequence[str]) -> str:
    """The `Check` of a command. Once all results are known, the command cannot change, so a stale read is enough."""
    unmet = check_fields(COMMANDS, client, name, conditions)
    command = client.call(command_pb2.GetCommandRequest(name=name)).command
    if unmet:
        return wait_text(command.waits[0]) if command.waits else unmet
    is_final = command.done and not command.deliveries.indeterminate
    with Client(replace(client.context, current=not is_final)) as confirming:
        return check_fields(COMMANDS, confirming, name, conditions)


add_wait(COMMANDS, "done=true", _check, current=False)
_issue_options = combined(
    click.argument("nodes", nargs=-1, metavar="[NODE]..."),
    options.target_options,
    option(
        "--at-most-once",
        "Never send the command twice. Default: send it over each new link until the node has it.",
        "semantics",
        flag_value="AT_MOST_ONCE",
    ),
    option(
        "--ttl DURATION",
        "When the command expires; at most 30d. Default: 5m, after the syncs and visits that targets wait for in the"
        " next 25h (1h with --at-most-once).",
        type=parse_duration,
    ),
    option(
        "--wait",
        "Show progress until every target is finished. Exit code 1 means that a target did not succeed.",
    ),
    option(
        "--wait-timeout DURATION",
        "Longest wait with --wait. If it passes, the exit code is 7 and the command continues. Default:"
        f" {WAIT_MARGIN_S:g}s after the command has expired and its results are expected.",
        type=parse_duration,
    ),
    options.reason_option,
    options.write_options,
)
_override_option = option("--override-constraints REASON", options.ABOUT_OVERRIDE)


def _issue(session: Session, action: command_pb2.Action, option_values: dict[str, Any]) -> None:
    nodes, domain = option_values["nodes"], option_values["domain"]
    if bool(nodes) == bool(domain or option_values["filter"]):
        raise BadInput(
            "no target is given" if not nodes else "both nodes and --domain or --filter are given",
            "name nodes, or one --domain (with --subtree to include the domains below), or a --filter",
        )
    if option_values["include_subtree"] and not domain:
        raise BadInput("--subtree needs --domain", "name the domain")
    semantics = option_values.pop("semantics") or "AT_LEAST_ONCE"
    request = command_pb2.IssueCommandRequest(
        action=action, semantics=f"DELIVERY_SEMANTICS_{semantics}"
    )
    fill(
        request.targets, {**option_values, "nodes": [node.removeprefix("nodes/") for node in nodes]}
    )
    fill(request, option_values)
    has_few_targets = 0 < len(nodes) <= FEW_NODES
    # Actions that change nothing have no --yes. For the others, a dry run counts the targets.
    if not (has_few_targets or option_values.get("yes", True) or option_values["validate_only"]):
        confirm(session, dry_run(session, request).command.target_count, option_values)
    reply = session.connection.call(request)
    note_waits(session, reply.command)
    if option_values["validate_only"]:
        present_rows(session, reply, FORECASTS, reply.forecasts)
        session.output.note(
            f"the command would go to {counted(reply.command.target_count, 'node')}; nothing was sent"
        )
        return
    if option_values["wait"]:
        wait_timeout = option_values["wait_timeout"]
        _wait(
            session,
            reply.command,
            seconds_of(wait_timeout)
            if wait_timeout
            else result_expected_s(reply.command) + WAIT_MARGIN_S,
        )
        return
    present_write(session, reply, _issued(reply.command))
    session.output.note(f"follow it with: souverixctl get command {reply.command.id} -w")


def _issued(command: command_pb2.Command) -> str:
    return f"command {command.id} issued to {counted(command.target_count, 'node')}"


def _changes(
    session: Session, command: command_pb2.Command, timeout_s: float | None = None
) -> Iterator[tuple[command_pb2.WatchDeliveriesResponse, Counter[str]]]:
    """Yields the steps of a watch, and the number of finished targets by state. Ends when all are finished, or after
    `timeout_s`.
    """
    finished: dict[str, str] = {}
    results: Counter[str] = Counter()
    for reply in session.connection.watch(
        command_pb2.WatchDeliveriesRequest(name=command.name), timeout_s
    ):
        each = reply.changed
        if each.node in finished:
            results -= Counter([finished.pop(each.node)])
        if each.state > command_pb2.DELIVERY_STATE_DISPATCHED:
            finished[each.node] = enum_field_name(each, "state")
            results[finished[each.node]] += 1
        yield reply, results
        if len(finished) >= command.target_count and not reply.awaits_late_results:
            return


def _wait(session: Session, command: command_pb2.Command, timeout_s: float) -> None:
    """Shows progress until the command is finished, then its deliveries; of many, only those that did not succeed.
    Raises ClientError unless all targets succeeded.
    """
    session.output.note(_issued(command))
    with session.output.progress() as progress:
        task = progress.add_task(command.id, total=command.target_count or None)
        for _, results in _changes(session, command, timeout_s):
            progress.update(
                task, completed=results.total(), description=_counts(results) or command.id
            )
    last = _present(session, command.name, only_failed=command.target_count > FEW_NODES)
    if not last.done:
        raise WaitedTooLong(
            f"command {command.id} is not finished after {format_duration(timeout_s)}",
            f"it continues; follow it with: souverixctl get command {command.id} -w",
        )
    _require_success(last)


def _require_success(command: command_pb2.Command) -> None:
    if command.deliveries.succeeded < command.target_count:
        raise ClientError(
            f"command {command.id}: {_states(command)}",
            f"see the answer of each node with: souverixctl describe command {command.id}",
        )


@group.command("ping")
@option("--text TEXT", "Text that the nodes send back, at most 1 KiB.", "payload", default="")
@_issue_options
def ping(session: Session, payload: str, **given: Any) -> None:
    """Ask nodes to answer. This tests the path to them and back.

    \b
    souverixctl command ping a1-gw-1 a1-gw-2 --wait
    souverixctl command ping --domain region-a --subtree --at-most-once --ttl 1h
    """
    _issue(session, command_pb2.Action(ping=command_pb2.Ping(payload=payload)), given)


@group.command("refresh-inventory")
@_issue_options
def refresh_inventory(session: Session, **given: Any) -> None:
    """Ask nodes to take their inventory again, and to report everything, even if nothing has changed.

    \b
    souverixctl command refresh-inventory --domain edge-zone-a1 --wait
    """
    action = command_pb2.Action(refresh_inventory=command_pb2.RefreshInventory())
    _issue(session, action, given)


@group.command("apply-config")
@config_options
@options.key_holder_option
@_override_option
@_issue_options
@yes_option
def apply_config(session: Session, **given: Any) -> None:
    """Replace the configuration of components on nodes. Secret values require a single node, or --domain.

    Nodes that must not be changed now get the command once they may be, unless it has expired by then. So give a --ttl
    that reaches into the maintenance window.

    \b
    souverixctl command apply-config a1-gw-1 --config-file sip=gw.yaml --wait
    souverixctl command apply-config a1-gw-1 --config sip:log.level=debug --ttl 17h
    """
    nodes = given["nodes"]
    is_one = len(nodes) == 1
    encrypt = for_node(session, options.full_name("nodes/*", nodes[0])) if is_one else refuse_secret
    if given["domain"]:
        encrypt = for_domain(session, given["domain"], given["key_holder"])
    if not (edits := ComponentEdits(given, encrypt)):
        raise BadInput(
            "no document is given", "give --config-file NAME=FILE or --config NAME:KEY=VALUE"
        )
    spec = node_pb2.DesiredState()
    edits.apply_to(spec, lambda: _components_of_targets(session, given))
    action = command_pb2.Action()
    for name, component in spec.components.items():
        action.apply_config.components[name].document.CopyFrom(component.configuration)
    _issue(session, action, given)


def _components_of_targets(session: Session, option_values: dict[str, Any]) -> set[str]:
    if nodes := option_values["nodes"]:
        names = (options.full_name("nodes/*", node) for node in nodes)
        return {each for name in names for each in components_of(NODES.fetch(session, name)[1])}
    selection = {name: option_values[name] for name in ("domain", "include_subtree", "filter")}
    return reported_components(session, **selection)


@group.command("apply-desired")
@_override_option
@_issue_options
@yes_option
def apply_desired(session: Session, **given: Any) -> None:
    """Send nodes their desired state: configuration, policy, and the versions of their components.

    The delivering controller looks it up when it sends the command. A node without a desired state rejects the command.

    Nodes that must not be changed now get the command once they may be, unless it has expired by then. So give a --ttl
    that reaches into the maintenance window.

    \b
    souverixctl command apply-desired a1-gw-1 --wait
    souverixctl command apply-desired --domain region-a --subtree --wait
    """
    _issue(session, command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState()), given)


@group.command("restart")
@option("--component NAME", "Restart this component. Default: the agent.", default="")
@_override_option
@_issue_options
@yes_option
def restart(session: Session, component: str, **given: Any) -> None:
    """Restart the agent of nodes, or one of their components.

    A restarted agent answers when it is connected again. A component is restarted by its updater, and must be healthy
    afterwards.

    \b
    souverixctl command restart a1-gw-1 --wait
    souverixctl command restart --component gateway --filter 'version < 2.0' --dry-run
    """
    _issue(session, command_pb2.Action(restart=command_pb2.Restart(component=component)), given)


@group.command("collect-logs")
@_issue_options
@yes_option
def collect_logs(session: Session, **given: Any) -> None:
    """Ask nodes for the logs that their owners named in the agents' settings.

    Each node packs the end of its logs into one archive, which you can then download.

    \b
    souverixctl command collect-logs a1-gw-1 --wait
    souverixctl get blob a1-gw-1 --name logs --out logs.tar.gz
    """
    _issue(session, command_pb2.Action(collect_logs=command_pb2.CollectLogs()), given)


@group.command("run-script")
@option("--script NAME", "Name of the script in the agents' settings.", required=True)
@_override_option
@_issue_options
@yes_option
def run_script(session: Session, script: str, **given: Any) -> None:
    """Run a script on nodes. Only scripts that the nodes' owners allowed by name can run.

    The answer contains the end of what the script printed. `describe command` shows all of it.

    \b
    souverixctl command run-script a1-gw-1 --script clean-cache --wait
    souverixctl command run-script --domain region-a --subtree --script clean-cache --at-most-once
    """
    _issue(session, command_pb2.Action(run_script=command_pb2.RunScript(script=script)), given)


@group.command("cancel")
@COMMANDS.argument
@options.reason_option
@options.change_options
def cancel(session: Session, **given: Any) -> None:
    """Request the cancellation of a command. If it was already sent, the node is asked to stop it.

    COMMAND is the id that `get commands` shows. Exit code 4: the command is already finished.

    \b
    souverixctl command cancel 6f3c… --reason "wrong zone"
    """
    reply = send(session, command_pb2.CancelCommandRequest(), given)
    done = f"cancellation of {reply.command.id} requested; now {_states(reply.command)}"
    present_write(session, reply, done)


@verbs.get.command("commands")
@COMMANDS.optional_argument
@options.scope_options
@option("--node NODE", "Only commands to this node.")
@option("--open", "Only unfinished commands.", "only_open")
@listing.options(command_pb2.ListCommandsRequest, watch=True)
def get_commands(session: Session, name: str, only_open: bool, **given: Any) -> None:
    """List commands, newest first, or show one, target by target.

    -w is for one command: it ends when the command is finished, with exit code 1 if a target did not succeed.

    \b
    souverixctl get commands --open
    souverixctl get command 6f3c… -w
    """
    if name and COMMANDS.watches_one(given):
        _watch(session, name)
    elif name:
        _present(session, name)
    elif given["watch"]:
        raise BadInput("the API can watch only one command", "name the command")
    else:
        states = ("PENDING", "DISPATCHED") if only_open else ()
        request = command_pb2.ListCommandsRequest()
        listing.send_list(session, request, {**given, "states": states}, COLUMNS, "no commands")


@verbs.describe.command("command")
@COMMANDS.argument
def describe_command(session: Session, name: str) -> None:
    """Show everything known about one command, with the answer of each node.

    \b
    souverixctl describe command 6f3c…
    """
    _present(session, name, in_full=True)


def _watch(session: Session, name: str) -> None:
    command = _fetch(session, name)
    note_waits(session, command)
    replies = (reply for reply, _ in _changes(session, command))
    listing.print_changes(session, replies, DELIVERIES)
    _require_success(_fetch(session, name))


def _fetch(session: Session, name: str) -> command_pb2.Command:
    return session.connection.call(command_pb2.GetCommandRequest(name=name)).command


def _present(
    session: Session, name: str, *, in_full: bool = False, only_failed: bool = False
) -> command_pb2.Command:
    """Prints a command and its deliveries, and returns the command. `only_failed` shortens the table for people."""
    command = _fetch(session, name)
    request = command_pb2.ListDeliveriesRequest(name=name)
    if only_failed and session.output.is_table:
        request.states.extend(NOT_SUCCEEDED)
    deliveries = session.connection.fetch_all(request, 0)
    if not session.output.is_table:
        session.output.document({"command": as_document(command), **as_document(deliveries)})
    elif in_full:
        for message in (command, deliveries):
            present_details(session, message, message)
    else:
        show_table(session, COLUMNS, [command])
        if session.output.rows_only:
            return command
        if command.HasField("cancel_time"):
            requested, reason = (
                format_time_with_age(command.cancel_time),
                command.cancel_reason or "no reason given",
            )
            session.output.line(
                f"cancellation requested {requested} by {command.cancel_principal}: {reason}"
            )
        session.output.line()
        empty_note = "all nodes succeeded" if only_failed else "the controller knows no targets yet"
        show_table(session, DELIVERIES, deliveries.deliveries, empty_note)
        note_waits(session, command)
    return command
