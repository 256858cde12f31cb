"""Jobs, which run a command once on many nodes, in waves. A job is named DOMAIN/ID."""

from functools import partial

import click

from souverix.cli import options
from souverix.cli.commands.fleet.policy_plan import preview_job
from souverix.cli.commands.fleet.rollout_views import format_rollout_progress
from souverix.cli.commands.fleet.rollouts import require_not_stopped
from souverix.cli.commands.fleet.scripts import build_script_action, script_options
from souverix.cli.commands.fleet.strategy import strategy_options
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import parse_duration
from souverix.cli.resources import NodeImpact, Resource
from souverix.cli.results import labels, scoped_id
from souverix.cli.waiting import add_wait, check_fields
from souverix.client.errors import BadInput
from souverix.client.rollouts import describe_not_updated
from souverix.settings.options import option
from souverix.v1 import command_pb2, job_pb2


def _parse_action(context: click.Context, _: click.Parameter, text: str | None) -> command_pb2.Action | None:
    """Parses an action such as "restart", "restart gateway" or "run-script rotate-logs". Raises BadInput."""
    name, separator, argument = (text or "").partition(" ")
    if name == "run-script" and argument:
        return build_script_action(argument, context.params)
    if context.params["script_parameters"] or context.params["read_only"]:
        raise BadInput("--param and --read-only apply only to a script", "add --action 'run-script NAME'")
    if text is None:
        return None
    if name == "restart":
        if separator and not argument.strip():
            raise BadInput("the component in --action is blank", "use 'restart COMPONENT', or restart for the agent")
        return command_pb2.Action(restart=command_pb2.Restart(component=argument or None))
    raise BadInput(f"{text!r} is not a valid action", "use restart, 'restart COMPONENT' or 'run-script NAME'")


JOBS = Resource(
    message=job_pb2.Job,
    noun="job",
    plural="jobs",
    names="domains/*/jobs/*",
    example="global/restart-sip",
    columns={
        "JOB": scoped_id,
        "ACTION": "rollout.summary",
        "STATE": "rollout.state",
        "DONE": lambda job: format_rollout_progress(job.rollout),
        "REMAINING": lambda job: describe_not_updated(job.rollout.waves),
        Minor("UPDATED BY"): "update_principal",
        Minor("AGE"): "create_time",
        "REASON": "rollout.reason",
        Wide("LABELS"): labels,
    },
    spec_options=(
        option(
            "--action ACTION",
            "Action to run once on each node: restart (restarts the agent), 'restart COMPONENT' or 'run-script NAME'.",
            callback=_parse_action,
        ),
        script_options,
        options.node_filter_options("node_filter"),
        strategy_options,
        option(
            "--ttl DURATION",
            "Time until the job expires. An expired job does not start on any more nodes. Default: 7d, "
            "plus the time to cross an air gap or an opportunistic link.",
            type=parse_duration,
        ),
        options.set_labels_option,
    ),
    preview=preview_job,
    node_impact=NodeImpact(methods=("Create",), fields=(), node_filter=lambda spec: spec.node_filter),
)
JOBS.add_get("`rollout status --job` shows a job's progress in detail.")
JOBS.add_describe()
JOBS.add_create("--action 'restart sip' --wave 10% --max-unavailable 5")
JOBS.add_delete("The job will not start on any more nodes.")
add_wait(
    JOBS,
    "rollout.state=COMPLETED",
    partial(check_fields, JOBS, on_mismatch=lambda job: require_not_stopped(job.rollout)),
    extra_help="Exits with code 11 if the job is paused, aborted or expired and does not meet the condition.",
)
