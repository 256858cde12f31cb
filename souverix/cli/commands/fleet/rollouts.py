"""Rollouts: create, follow, approve, pause, resume, retry, abort and undo them. A rollout is named DOMAIN/ID."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from typing import Any

import click

from souverix.cli import options
from souverix.cli.commands.fleet.rollout_views import (
    FEW,
    show_details,
    show_plan,
    show_reasons,
    show_rollout,
    show_warnings,
    updated_share,
)
from souverix.cli.confirmation import confirm, yes_option
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import parse_duration
from souverix.cli.requests import fill, fill_spec, send
from souverix.cli.resources import NodeImpact, Resource
from souverix.cli.results import labels, present, present_write, scoped_id
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait
from souverix.client import StatusCode
from souverix.client.errors import BadInput, Refused
from souverix.client.rollouts import (
    action_warnings,
    describe_content,
    nodes_in,
    not_updated_in,
    plan_of,
    undo_of,
    versions_of,
)
from souverix.settings.options import option
from souverix.v1 import command_pb2, node_pb2, rollout_pb2

#: A wave as users write it: a name, a share and a filter, of which at least one of the last two is given.
_WAVE = re.compile(r"(?:(?P<name>[\w-]+): +)?(?:(?P<percent>[1-9]\d{0,2})%)? *(?P<filter>.*)")

#: A threshold at the end of a wave.
_THRESHOLD = re.compile(r"(?P<wave>.*); *(?P<name>[a-z-]+) *= *(?P<number>\d{1,9})(?P<unit>%?)")

#: The field of a wave for each threshold and unit.
_THRESHOLDS = {
    ("max-failed", ""): "max_failed",
    ("max-failed", "%"): "max_failed_percent",
    ("min-succeeded", ""): "min_succeeded",
    ("min-domains", ""): "min_domains",
}

#: The states of a rollout that has ended. Only a person, or a node that joins later, changes them.
ENDED = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_ABORTED)

#: A watch ends in these states. A paused rollout goes on only when a person says so.
_AT_REST = (*ENDED, rollout_pb2.ROLLOUT_STATE_PAUSED)


def read_wave(text: str) -> rollout_pb2.RolloutWave:
    """Parses a wave such as "canary: tags:lab", "10% region = north" or "10%; max-failed=2". Raises BadInput."""
    if threshold := _THRESHOLD.fullmatch(text.strip()):
        if (field := _THRESHOLDS.get((threshold["name"], threshold["unit"]))) is None:
            raise BadInput(
                f"{text.rpartition(';')[2].strip()!r} is no threshold of a wave",
                "write max-failed=N, max-failed=N%, min-succeeded=N or min-domains=N",
            )
        wave = read_wave(threshold["wave"])
        setattr(wave, field, int(threshold["number"]))
        return wave
    match = _WAVE.fullmatch(text.strip())
    if match is None or not (match["percent"] or match["filter"]):
        raise BadInput(
            f"{text!r} is no wave",
            "write a filter or a percentage, such as 'canary: tags:lab' or 10%",
        )
    return rollout_pb2.RolloutWave(
        name=match["name"] or "",
        percent=int(match["percent"] or 0),
        node_filter=match["filter"],
    )


def read_action(text: str) -> command_pb2.Action:
    """Parses an action such as "restart", "restart gateway" or "run-script rotate-logs". Raises BadInput."""
    name, _, argument = text.partition(" ")
    if name == "restart":
        return command_pb2.Action(restart=command_pb2.Restart(component=argument))
    if name == "run-script" and argument:
        return command_pb2.Action(run_script=command_pb2.RunScript(script=argument))
    raise BadInput(
        f"{text!r} is no action", "write restart, 'restart COMPONENT' or 'run-script NAME'"
    )


def _warn_of_plan(session: Session, rollout: rollout_pb2.Rollout) -> None:
    """Prints what may not work in a rollout that is about to be written. Raises BadInput if it brings nothing."""
    if not (
        rollout.spec.target.ByteSize() or rollout.spec.undoes or rollout.spec.HasField("action")
    ):
        raise BadInput(
            "the rollout brings its nodes nothing",
            "give --target-version, --target-component, --config or --policy",
        )
    _, domain, _, id = rollout.name.split("/")
    request = rollout_pb2.PlanRolloutRequest(domain=domain, rollout_id=id, spec=rollout.spec)
    # The write itself says best why it is refused.
    with suppress(Refused):
        show_warnings(session, session.connection.call(request).warnings)


ROLLOUTS = Resource(
    message=rollout_pb2.Rollout,
    noun="rollout",
    plural="rollouts",
    names="domains/*/rollouts/*",
    example="global/gateway-2",
    columns={
        "ROLLOUT": scoped_id,
        "STATE": "state",
        "UPDATED": updated_share,
        "OTHERS": lambda rollout: not_updated_in(rollout.waves),
        "VERSION": versions_of,
        Minor("WRITTEN BY"): "update_principal",
        Minor("AGE"): "update_time",
        "REASON": "reason",
        Wide("LABELS"): labels,
    },
    spec_options=(
        option("--display-name NAME", "Name shown to people."),
        option("--target-version VERSION", "Version that nodes get."),
        options.component_option,
        options.updater_option,
        option(
            "--component-order NAME",
            "Components in the order in which a node changes them. Repeatable. Default: its own, then by name.",
            multiple=True,
        ),
        option(
            "--allow-downgrade/--no-allow-downgrade",
            "Whether nodes that run a later version get the target too. Default: they are skipped.",
            default=None,
        ),
        options.config_options,
        options.secret_option,
        options.key_holder_option,
        option(
            "--config-mode MODE",
            "merge: other keys stay, and null removes a key. replace: it is the whole document. Default: merge.",
            "configuration_mode",
            type=options.EnumChoice(node_pb2.ConfigurationMode),
        ),
        option("--policy ID", "Policy that nodes get."),
        option(
            "--action ACTION",
            "Instead of a version or a policy: what each node does once. restart (the agent), 'restart COMPONENT', or"
            " 'run-script NAME'.",
            type=read_action,
        ),
        options.node_filter_options("node_filter"),
        option(
            "--wave WAVE",
            "Nodes that come first: a filter, a percentage, or both, perhaps with a name. Repeatable, in order. All"
            " others are the last wave. Default: one wave. Thresholds follow semicolons, as in '10%; max-failed=5%':"
            " max-failed (a number or a share; by default 0 in the first wave), min-succeeded, min-domains.",
            "waves",
            multiple=True,
            type=read_wave,
        ),
        option(
            "--max-unavailable N",
            "Most nodes that are in an update, or unhealthy after it, at the same time. Default: 10.",
            type=click.IntRange(min=1),
        ),
        option(
            "--max-failures N",
            "Most nodes whose update may fail. Then the rollout pauses. Default: 10.",
            type=click.IntRange(min=1),
        ),
        option(
            "--soak-time DURATION",
            "How long a node must stay healthy until it counts as updated. Default: 1m.",
            type=parse_duration,
        ),
        option(
            "--node-timeout DURATION",
            "How long the update of a node may take. Then the node counts as silent. Default: 1h.",
            type=parse_duration,
        ),
        option(
            "--condition FILTER",
            "Update a node only while it matches, such as 'version >= 1.8 AND battery >= 50'. Until then, it waits.",
        ),
        option(
            "--needs-approval",
            "Another person must approve it before it starts, and after each edit. This cannot be taken back.",
            default=None,
        ),
        option("--override-constraints REASON", options.ABOUT_OVERRIDE),
    ),
    node_impact=NodeImpact(
        methods=("Create", "Update"),
        fields=("target", "action", "undoes", "node_filter"),
        node_filter=lambda spec: spec.node_filter,
    ),
    preview=_warn_of_plan,
)
ROLLOUTS.add_get()
ROLLOUTS.add_describe()
ROLLOUTS.add_create("--target-version 2.0 --wave 'canary: tags:lab' --wave 10%")
ROLLOUTS.add_set(
    "--max-failures 20",
    "\n\nEach change begins with the first wave again. If a release or the policy of the target has changed, give the"
    " same target again.",
)
ROLLOUTS.add_delete("Nodes keep what they have.")
add_edit(ROLLOUTS)
add_label(ROLLOUTS)
add_wait(ROLLOUTS, "state=COMPLETED")

group = Verbs(
    "rollout",
    help="Plan, follow, approve, pause and undo rollouts.\n\n"
    "A rollout brings a new version to many nodes, wave by wave. `create rollout` starts one, and"
    " `get rollouts` lists them. "
    "Each domain updates its own nodes, also while it is cut off. Nodes that are away are updated when they return. If"
    " too many updates fail, the rollout pauses.\n\n"
    "\b\nsouverixctl create rollout global/gateway-2 --target-version 2.0 --wave 'canary: tags:lab' --wave 10%\n"
    "souverixctl rollout status global/gateway-2 --watch",
)


@group.command("plan")
@ROLLOUTS.draft_options
def plan(session: Session, **given: Any) -> None:
    """Say which nodes a rollout would update, what would stop it, and what may not work. Nothing is written.

    It also says which vulnerabilities the new releases fix and bring.

    It takes the same options as `create rollout`. If the rollout exists, they change it as in `set rollout`.

    \b
    souverixctl rollout plan global/gateway-2 --target-version 2.0 --wave 'canary: tags:lab' --wave 10%
    """
    has_file = given["file"] is not None
    draft = ROLLOUTS.creation(ROLLOUTS.draft(session, given))
    try:
        _, edited = ROLLOUTS.fetch(session, f"domains/{draft.domain}/rollouts/{draft.rollout_id}")
    except Refused as error:
        if error.code is not StatusCode.NOT_FOUND:
            raise
        send(session, draft, {"validate_only": True})
    else:
        if not has_file:
            draft.spec.CopyFrom(edited.spec)
            fill_spec(draft.spec, given)
        session.output.note(f"{scoped_id(edited)} exists: this is the plan for `set rollout`")
    reply = session.connection.call(plan_of(draft))

    present(session, reply, partial(show_plan, session, draft.spec, reply))


@group.command("status")
@ROLLOUTS.argument
@option("-w --watch", "Show every change, until it is completed, aborted, paused or deleted.")
def status(session: Session, name: str, watch: bool) -> None:
    """Show how far a rollout is, and what it waits for.

    \b
    souverixctl rollout status global/gateway-2 --watch
    """

    def show_nodes() -> None:
        if session.output.is_table:
            details = rollout_pb2.ExplainRolloutRequest(name=name, page_size=FEW)
            show_details(session, session.connection.call(details))

    reply, rollout = ROLLOUTS.fetch(session, name)
    present(session, reply, partial(show_rollout, session, rollout))
    for content in rollout.contents if session.output.is_table else ():
        session.output.note(describe_content(content))
    show_nodes()
    if not watch or rollout.state in _AT_REST:
        return
    for step in session.connection.watch(rollout_pb2.WatchRolloutsRequest(domain=rollout.domain)):
        if step.deleted == name:
            session.output.warn(f"{scoped_id(rollout)} was deleted")
            return
        if step.changed.name == name and step.changed != rollout:
            rollout = step.changed
            present(session, step, partial(show_rollout, session, rollout))
            if rollout.state in _AT_REST:
                show_nodes()
                return


@group.command("explain")
@ROLLOUTS.argument
@option(
    "--limit N",
    "Most nodes that are shown.",
    "page_size",
    type=click.IntRange(1, 1000),
    default=100,
)
def explain(session: Session, name: str, page_size: int) -> None:
    """Say whether it is safe to go on, and why nodes are not updated yet.

    The answer is SAFE, WAIT, UNSAFE or UNKNOWN. The table of domains shows who has the slots in the budget.

    \b
    souverixctl rollout explain global/gateway-2
    """
    request = rollout_pb2.ExplainRolloutRequest(name=name, page_size=page_size)
    reply = session.connection.call(request)

    present(session, reply, partial(show_reasons, session, reply))


def _add_action(name: str, done: str, about: str, action: rollout_pb2.RolloutAction) -> None:
    @group.command(name, help=f"{about}\n\n\b\nsouverixctl rollout {name} global/gateway-2")
    @ROLLOUTS.argument
    @options.reason_option
    @options.change_options
    def run(session: Session, **given: Any) -> None:
        reply = send(session, rollout_pb2.ControlRolloutRequest(action=action), given)
        warnings = []
        # The order is written, whether or not it can be explained.
        with suppress(Refused):
            request = rollout_pb2.ExplainRolloutRequest(name=given["name"], page_size=1)
            warnings = action_warnings(action, session.connection.call(request))
        is_in_vain = warnings and action == rollout_pb2.ROLLOUT_ACTION_RESUME
        outcome = "cannot go on" if is_in_vain else done
        present_write(session, reply, f"rollout {options.short_name(given['name'])} {outcome}")
        show_warnings(session, warnings)


_add_action(
    "approve",
    "approved",
    "Approve a rollout as it is now. Those who have written it cannot do this. With --etag, it fails if the rollout was"
    " edited after you read it.",
    rollout_pb2.ROLLOUT_ACTION_APPROVE,
)
_add_action(
    "pause",
    "paused",
    "Update no further node. Updates that have begun are completed. It says which cut-off domains go on.",
    rollout_pb2.ROLLOUT_ACTION_PAUSE,
)
_add_action(
    "resume",
    "resumed",
    "Continue a paused rollout. While its failures exceed a limit, it stays paused.",
    rollout_pb2.ROLLOUT_ACTION_RESUME,
)
_add_action(
    "retry",
    "is tried again",
    "Try the nodes again that failed, are stuck or were skipped. It continues from the first wave. It does not"
    " restart a node that has the target already: see `command restart`.",
    rollout_pb2.ROLLOUT_ACTION_RETRY,
)
_add_action(
    "abort",
    "aborted",
    "End a rollout for good. Nodes keep what they have; see `rollout undo`.",
    rollout_pb2.ROLLOUT_ACTION_ABORT,
)


@group.command("undo")
@ROLLOUTS.argument
@option(
    "--id ID",
    "Id of the new rollout. Default: the id of the old one with '-undone', and a number if that is in use.",
)
@option("--override-constraints REASON", options.ABOUT_OVERRIDE, "spec__override_constraints")
@yes_option
@options.write_options
def undo(session: Session, name: str, id: str | None, **given: Any) -> None:
    """Give nodes back the releases and values that they had before a rollout, by another rollout.

    This aborts the old one. The new one has the same budget and times, but no waves and no condition.

    \b
    souverixctl rollout undo global/gateway-2
    """
    _, undone = ROLLOUTS.fetch(session, name)
    others = session.connection.fetch_all(rollout_pb2.ListRolloutsRequest(domain=undone.domain))
    request = undo_of(undone, others.rollouts)
    fill(request, {**given, "rollout_id": id})
    with suppress(Refused):  # The write itself says best why it is refused.
        planned = session.connection.call(plan_of(request))
        show_warnings(session, planned.warnings)
        if not nodes_in(*planned.waves):
            session.output.warn("no node is known that has something to undo")
    confirm(session, nodes_in(*undone.waves), given)

    reply = session.connection.call(request)
    present_write(
        session, reply, f"rollout {scoped_id(reply.rollout)} undoes {options.short_name(name)}"
    )
