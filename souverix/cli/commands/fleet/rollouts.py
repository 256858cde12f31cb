"""Commands that monitor and control rollouts. A rollout is named after its policy or job."""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options
from souverix.cli.commands.fleet.policies import POLICIES, format_ownership_warning
from souverix.cli.commands.fleet.rollout_views import format_rollout_progress, show_rollout, show_rollout_details
from souverix.cli.confirmation import Subtree, confirm, yes_option
from souverix.cli.errors import RolloutStopped
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import parse_duration
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, present_details, present_rows, present_write, scoped_id
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait, check_fields
from souverix.client import Client, StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.client.rollouts import (
    count_updated_nodes,
    count_wave_nodes,
    describe_local_stop,
    describe_not_updated,
    disconnected_domain_warnings,
    excuse_planned_absences,
    is_job,
    is_rollout_idle,
    is_rollout_stopped,
    list_other_stops,
)
from souverix.formatting import enum_field_name, format_count
from souverix.settings.options import Decorator, combined, option
from souverix.v1 import policy_pb2, rollout_pb2

ROLLOUTS = Resource(
    message=rollout_pb2.Rollout,
    noun="rollout",
    plural="rollouts",
    names=POLICIES.names,
    example="global/sip",
    writable=(),
    columns={
        "ROLLOUT": scoped_id,
        "REVISION": lambda rollout: "(job)" if is_job(rollout) else rollout.revision,
        "CONTENT": "summary",
        "STATE": "state",
        "UPDATED": format_rollout_progress,
        "REMAINING": lambda rollout: describe_not_updated(rollout.waves),
        Minor("SINCE"): "state_time",
        "REASON": "reason",
        Wide("STABLE"): "stable_revision",
        Wide("IN"): "share_domain",
    },
    listing_fields={"include_shares": True},
)
ROLLOUTS.add_get(
    "Each rollout has the same name as its policy. An inherited rollout is shown with the listed domain's nodes only."
)
ROLLOUTS.add_describe()

_AWAITS_COMPLETION = re.compile(r"\s*state\s*=.*completed\s*", re.IGNORECASE)


def require_not_stopped(rollout: rollout_pb2.Rollout, next_step: str = "") -> None:
    """Raises `RolloutStopped` if the rollout of a policy or job cannot complete without user action.

    By default, the error's next step is to run `rollout status`.
    """
    if is_rollout_stopped(rollout) or rollout.state == rollout_pb2.ROLLOUT_STATE_BLOCKED:
        raise _build_stopped_error(rollout, rollout.reason, next_step)


def _require_completable(rollout: rollout_pb2.Rollout) -> None:
    """Like `require_not_stopped`, but also fails if a node is blocked while others have yet to get the revision."""
    require_not_stopped(rollout)
    is_updating = rollout.state in (rollout_pb2.ROLLOUT_STATE_RUNNING, rollout_pb2.ROLLOUT_STATE_TAIL)
    if is_updating and not rollout.complete and (blocked_count := sum(wave.blocked for wave in rollout.waves)):
        raise _build_stopped_error(rollout, f"a safety check blocks {format_count(blocked_count, 'node')}")


def _build_stopped_error(rollout: rollout_pb2.Rollout, reason: str, next_step: str = "") -> RolloutStopped:
    name, noun = scoped_id(rollout), "job" if is_job(rollout) else "rollout"
    return RolloutStopped(
        f"{noun} {name} is {enum_field_name(rollout, 'state')}" + (reason and f": {reason}"),
        next_step or f"see `souverixctl rollout status {name}{' --job' if is_job(rollout) else ''}`",
    )


def _check_wait_conditions(client: Client, name: str, conditions: Sequence[str]) -> str:
    """Checks the `wait` conditions for a rollout. A blocked node rules out only the state COMPLETED."""
    awaits_completion = any(map(_AWAITS_COMPLETION.fullmatch, conditions))
    on_mismatch = _require_completable if awaits_completion else require_not_stopped
    return check_fields(ROLLOUTS, client, name, conditions, on_mismatch=on_mismatch)


add_wait(
    ROLLOUTS,
    "state=COMPLETED",
    _check_wait_conditions,
    extra_help="Exits with code 11 if the rollout is paused, aborted or blocked, and does not meet the condition.",
)


def _format_components(revision: policy_pb2.PolicyRevision) -> str:
    names = (
        f"{name}={component.target_version}" if component.target_version else name
        for name, component in revision.spec.components.items()
    )
    return "(deleted)" if revision.deleted else ",".join(sorted(names))


REVISION_COLUMNS: Columns = {
    "REVISION": "id",
    "STATE": "state",
    "COMPONENTS": _format_components,
    "AUTHOR": "author",
    Minor("AGE"): "create_time",
    Wide("APPROVER"): "approver",
    "CAUSE": "cause",
    "REASON": "reason",
}

group = Verbs(
    "rollout",
    help="Monitor, approve, pause, promote and undo rollouts.\n\n"
    "Every policy edit creates a revision. If the policy has a rollout strategy, the revision is "
    "rolled out in waves. Each domain updates its own nodes, even during a partition, and offline "
    "nodes are updated when they reconnect.\n\n"
    "\b\n"
    "souverixctl set policy global/sip --version sip=2.0 --wave 'canary: tags:lab' --wave 10%\n"
    "souverixctl rollout status global/sip --watch",
)

_job_option = option("--job", "Treat the name as a job rather than a policy.", "targets_job")


def _subdomain_option(help_text: str) -> Decorator:
    return option("--in DOMAIN", help_text, "subdomain")


def _get_rollout_name(name: str, targets_job: bool, subdomain: str | None = None) -> str:
    """Returns the resource name of a rollout, or of a subdomain's share of it."""
    _, owner, _, resource_id = name.split("/")
    collection = "jobs" if targets_job else "policies"
    if subdomain in (None, "", owner):
        return f"domains/{owner}/{collection}/{resource_id}"
    return f"domains/{subdomain}/{collection}/{owner}.{resource_id}"


@group.command("status")
@POLICIES.argument
@_job_option
@_subdomain_option(
    "Show only this subdomain. Default: the part that you may read, or the controller's air-gapped site."
)
@option("-w --watch", "Show every change until the rollout completes, pauses or has rolled back.")
@option("--limit N", "Maximum number of rows in the node and domain tables.", type=click.IntRange(1, 1000), default=20)
def status(session: Session, name: str, targets_job: bool, subdomain: str | None, watch: bool, limit: int) -> None:
    """Show a rollout's progress, whether it is safe to continue, and why nodes are not updated yet.

    With --watch, the exit code is 11 if the rollout is paused, aborted, blocked or expired.

    \b
    souverixctl rollout status global/sip --watch
    """
    output = session.output
    try:
        _, rollout = ROLLOUTS.fetch(session, _get_rollout_name(name, targets_job, subdomain))
    except ApiError as error:
        if error.code is StatusCode.NOT_FOUND and not targets_job:
            with suppress(ApiError):
                ROLLOUTS.fetch(session, _get_rollout_name(name, targets_job=True, subdomain=subdomain))
                error.next_step = f"{options.short_name(name)} is a job: add --job"
        raise
    if output.is_table:
        show_rollout(session, rollout)
    if watch and not is_rollout_idle(rollout):
        rollout = _watch_rollout(session, rollout)
    report = session.connection.call(rollout_pb2.ExplainRolloutRequest(name=rollout.name, page_size=limit))
    if output.is_table:
        _excuse_sites_on_schedule(session, report)
        show_rollout_details(session, rollout, report, limit)
    else:
        output.document({"rollout": as_document(rollout), **as_document(report)})
    if watch:
        require_not_stopped(rollout, "for the ways to proceed, see `souverixctl rollout --help`")


def _watch_rollout(session: Session, rollout: rollout_pb2.Rollout) -> rollout_pb2.Rollout:
    """Prints every change until the rollout completes, pauses or has rolled back, and returns its final status."""
    name = rollout.name
    request = rollout_pb2.WatchRolloutsRequest(
        domain=rollout.share_domain or rollout.domain, include_shares=bool(rollout.share_domain)
    )
    for reply in session.connection.watch(request):
        latest_rollout = reply.changed
        # Fetch the rollout again, because the watch omits a share without nodes, and drops a completed rollout if its
        # policy was deleted or has no rollout strategy.
        if reply.bookmark or reply.deleted == name:
            _, latest_rollout = ROLLOUTS.fetch(session, name)
        if latest_rollout.name == name and latest_rollout != rollout:
            rollout = latest_rollout
            if session.output.is_table:
                show_rollout(session, rollout)
            if is_rollout_idle(rollout):
                break
    return rollout


@group.command("history")
@POLICIES.argument
@option("--revision REVISION", "Show the content of this revision.")
def history(session: Session, name: str, revision: str | None) -> None:
    """List a policy's revisions, newest first. This also works for a deleted policy.

    \b
    souverixctl rollout history global/sip
    souverixctl rollout history global/sip --revision 7-3fa9c1d2
    """
    reply = session.connection.fetch_all(policy_pb2.ListPolicyRevisionsRequest(name=name))
    if not revision:
        present_rows(session, reply, REVISION_COLUMNS, reply.revisions, "no revisions")
        return
    matching_revision = _find_revision(name, reply.revisions, revision)
    present_details(session, matching_revision, matching_revision)


def _add_control_command(verb: str, outcome: str, help_text: str, local_help: str = "") -> None:
    """Registers a `rollout` subcommand, such as `pause`. `outcome` is the past-tense verb for its success message.

    `local_help` describes the command's --in option, if it has one.
    """
    action = f"ROLLOUT_ACTION_{verb.upper()}"
    example = f"souverixctl rollout {verb} global/sip --reason 'ticket 4711'"
    subdomain_options = []
    if local_help:
        subdomain_options.append(
            _subdomain_option(
                f"{local_help} Default: the part that you administer, or the controller's air-gapped site."
            )
        )

    @group.command(verb, help=f"{help_text}\n\n\b\n{example}")
    @POLICIES.argument
    @_job_option
    @combined(*subdomain_options)
    @option("--revision REVISION", "Expected revision. The command fails if it would apply to a different revision.")
    @options.reason_option
    @options.change_options
    def run(session: Session, name: str, targets_job: bool, subdomain: str | None = None, **option_values: Any) -> None:
        short_name, name = options.short_name(name), _get_rollout_name(name, targets_job, subdomain)
        reply = send(session, rollout_pb2.ControlRolloutRequest(name=name, action=action), option_values)
        if verb == "resume" and _stays_stopped(reply.rollout):
            _present_remaining_stop(session, reply)
        elif reply.was_not_paused:
            present_write(session, reply, f"{'job' if targets_job else 'rollout'} {short_name} was not paused")
            _warn_about_approval(session, reply.rollout)
        elif reply.rollout.share_domain:
            _present_local_action(session, reply, outcome)
            name = reply.rollout.name
        elif targets_job:
            present_write(session, reply, f"job {short_name} {outcome}")
        elif verb == "abort" and reply.revision == reply.rollout.stable_revision:
            present_write(
                session,
                reply,
                f"rollout {short_name} was not aborted: revision {reply.revision} is already stable, "
                "so the rollout is only paused",
            )
            session.output.warn(
                f"no nodes will roll back; to roll back a stable revision, use `souverixctl rollout undo {short_name}`"
            )
        else:
            present_write(session, reply, f"rollout {short_name} {outcome} (revision {reply.revision})")
            if verb in ("resume", "retry"):
                _warn_about_approval(session, reply.rollout)
        if verb in ("pause", "abort"):
            _warn_about_partitions(session, name)
        elif verb != "approve":
            for stop in list_other_stops(reply.rollout):
                session.output.warn(
                    f"still {describe_local_stop(stop)}; to lift that, run the command with --in {stop.domain}"
                )


def _present_local_action(session: Session, reply: rollout_pb2.ControlRolloutResponse, outcome: str) -> None:
    """Prints the result of an action on a share."""
    share = reply.rollout
    summary = f"{'job' if is_job(share) else 'rollout'} {scoped_id(share)} {outcome} in {share.share_domain}"
    present_write(session, reply, summary + (reply.revision and f" (revision {reply.revision})"))
    if outcome == "aborted" and not is_job(share):
        session.output.note(
            f"nodes return to revision {share.stable_revision}"
            if share.stable_revision
            else f"{share.share_domain} has run no earlier revision, so its nodes no longer get the policy"
        )


def _stays_stopped(rollout: rollout_pb2.Rollout) -> bool:
    """Returns whether a rollout is stopped despite a resume. An owner's resume after an abort resumes the rollback."""
    return is_rollout_stopped(rollout) if rollout.share_domain else rollout.state == rollout_pb2.ROLLOUT_STATE_PAUSED


def _present_remaining_stop(session: Session, reply: rollout_pb2.ControlRolloutResponse) -> None:
    """Prints the result of a resume that has left the rollout stopped, with the reason and the next step."""
    rollout = reply.rollout
    noun, job_option = ("job", " --job") if is_job(rollout) else ("rollout", "")
    name, state = scoped_id(rollout), enum_field_name(rollout, "state").lower()
    if share_domain := rollout.share_domain:
        present_write(session, reply, f"{noun} {name} is still {state} in {share_domain}")
        cause = f"the stop of {share_domain} is lifted, but the {noun} is still {state} upstream"
        next_step = f"an upstream administrator must lift that; see `souverixctl rollout status {name}{job_option}`"
    else:
        present_write(session, reply, f"{noun} {name} is still {state}")
        cause = f"this command cannot continue the {noun}"
        next_step = f"for the ways to proceed, see `souverixctl rollout status {name}{job_option}`"
    session.output.warn(cause + (rollout.reason and f": {rollout.reason}"))
    session.output.note(next_step)


def _warn_about_approval(session: Session, rollout: rollout_pb2.Rollout) -> None:
    if rollout.awaits_approval:
        session.output.warn(f"another user must approve the revision: souverixctl rollout approve {scoped_id(rollout)}")


def _excuse_sites_on_schedule(session: Session, report: rollout_pb2.ExplainRolloutResponse) -> None:
    if any(domain.unreachable for domain in report.domains):
        excuse_planned_absences(report, session.data_age.find_absences(report.domains[0].domain))


def _warn_about_partitions(session: Session, name: str) -> None:
    """Warns about disconnected domains, which may not receive a pause or abort in time."""
    with suppress(ApiError):  # The write has succeeded, so the command must not fail.
        report = session.connection.call(rollout_pb2.ExplainRolloutRequest(name=name, page_size=1))
        # A site that is on schedule still deserves the warning if it may go on updating nodes.
        if not any(domain.may_update for domain in report.domains):
            _excuse_sites_on_schedule(session, report)
        for note in disconnected_domain_warnings(report.domains):
            session.output.warn(note)


_add_control_command(
    "approve",
    "approved",
    "Approve the latest revision. The approver must not have edited the policy since its last "
    "approval. Pass the policy's --etag to also fail if the strategy has changed since you reviewed "
    "it.",
)
_add_control_command(
    "pause",
    "paused",
    "Pause a rollout. Updates in progress continue, postponed updates are withdrawn, and no new "
    "updates start. Later revisions stay paused while they retain the paused change.",
    "Pause an inherited rollout only in this subdomain.",
)
_add_control_command(
    "resume",
    "resumed",
    "Resume a paused rollout, accepting the failures so far.",
    "Lift only this subdomain's own pause or abort of an inherited rollout.",
)
_add_control_command(
    "retry",
    "retried",
    "Restart from the canary wave and retry the failed nodes. For a policy, this creates a new revision.",
    "Lift this subdomain's own pause or abort, and retry its failed nodes, without a new revision.",
)
_add_control_command(
    "abort",
    "aborted",
    "Stop a rollout, and roll its nodes back to the stable revision. The policy is unchanged, and is shown as degraded"
    " until you edit, undo or retry it. Aborting a stable revision only pauses it.",
    "Return only this subdomain to the revision that it ran before, even from a stable revision. An "
    "enforced policy cannot be aborted this way, nor can an approved revision that the subdomain has finished, "
    "except in an air-gapped site.",
)


@group.command("override")
@POLICIES.argument
@_job_option
@option(
    "--ttl DURATION",
    "How long the exception lasts, at most 30d. Use 0s to end an exception. Default: 24h.",
    type=parse_duration,
)
@_subdomain_option(
    "Grant the exception only in this subdomain. This needs no role in the domain of the policy or "
    "job, and works in a disconnected site."
)
@option(
    "--group GROUP",
    "Lift the limit of this redundancy group, which can cause an outage. Freezes and constraints then "
    "still apply. Repeatable.",
    "groups",
    multiple=True,
)
@option("--lift-freezes", "With --group, also lift freezes and constraints.", "lifts_freezes")
@options.required_reason_option
@options.change_options
def override(session: Session, name: str, targets_job: bool, subdomain: str | None, **option_values: Any) -> None:
    """Grant a policy or job a temporary exception from freezes and constraints, or from a redundancy group's limit.

    The exception is audited, and covers all of the policy's revisions until it expires. It replaces the domain's
    earlier exception for the policy or job. Lifting a freeze requires the operator role in the domain that declared
    the freeze, unless the freeze allows local emergencies. No exception lifts observe-only mode.

    \b
    souverixctl rollout override global/sip --ttl 4h --reason 'CVE-2026-1234'
    souverixctl rollout override global/sip --in zone-1 --reason 'ticket 4711'
    souverixctl rollout override global/sip --group oslo --reason 'the standby is being replaced'
    """
    name, short_name = _get_rollout_name(name, targets_job, subdomain), options.short_name(name)
    domain = name.split("/")[1]
    request = rollout_pb2.ControlRolloutRequest(name=name, action=rollout_pb2.ROLLOUT_ACTION_OVERRIDE)
    reply = send(session, request, option_values)
    is_ended = request.HasField("ttl") and not request.ttl.ToMilliseconds()
    noun, outcome = "job" if targets_job else "policy", "ended" if is_ended else "granted"
    present_write(session, reply, f"exception for {noun} {short_name} in {domain} {outcome}")


@group.command("promote")
@POLICIES.argument
@option("--revision REVISION", "Expected revision. The command fails if it would apply to a different revision.")
@options.reason_option
@yes_option
@options.change_options
def promote(session: Session, name: str, **option_values: Any) -> None:
    """Skip a rollout's remaining waves. The disruption budget, freezes and approvals still apply.

    Like `rollout retry`, this repeats the latest revision as a new one, lifts a pause, and retries the failed nodes.

    \b
    souverixctl rollout promote global/sip --reason 'the lab is closed'
    """
    _, rollout = ROLLOUTS.fetch(session, name)
    # A revision that is created while the prompt is open must not skip its waves.
    request = rollout_pb2.ControlRolloutRequest(
        name=name, action=rollout_pb2.ROLLOUT_ACTION_PROMOTE, revision=rollout.revision
    )
    # Without counts, the controller has not processed the latest revision yet, which can change any node in the domain.
    remaining_count = (
        count_wave_nodes(*rollout.waves) - count_updated_nodes(*rollout.waves)
        if rollout.waves
        else Subtree(rollout.domain).count(session)
    )
    confirm(session, remaining_count, option_values)
    reply = send(session, request, option_values)
    present_write(session, reply, f"rollout {options.short_name(name)} promoted as revision {reply.revision}")
    _warn_about_approval(session, reply.rollout)


@group.command("undo")
@POLICIES.argument
@option(
    "--to-revision REVISION",
    "The revision to restore. Default: the most recent earlier revision that has different content "
    "and was not aborted. Required to undo a merge of concurrent edits.",
    "revision",
)
@option("--skip-waves", "Start all waves immediately. The disruption budget and approvals still apply.")
@options.reason_option
@yes_option
@options.change_options
def undo(session: Session, name: str, **option_values: Any) -> None:
    """Restore the content of an earlier revision. Like any edit, this creates a revision and rolls it out.

    \b
    souverixctl rollout undo global/sip
    souverixctl rollout undo global/sip --to-revision 7-3fa9c1d2 --skip-waves
    """
    request = rollout_pb2.ControlRolloutRequest(name=name, action=rollout_pb2.ROLLOUT_ACTION_UNDO)
    apply_options(request, option_values)
    revisions = session.connection.fetch_all(policy_pb2.ListPolicyRevisionsRequest(name=name)).revisions
    target_revision = _find_revision(name, revisions, request.revision)
    session.output.note(f"revision to restore: {target_revision.id}")
    current_policy = policy_pb2.Policy(name=name, spec=revisions[0].spec)
    with suppress(ApiError):  # The policy may have been deleted.
        _, current_policy = POLICIES.fetch(session, name)
    content = target_revision.undo_spec if target_revision.HasField("undo_spec") else target_revision.spec
    restored_policy = (
        None if target_revision.deleted else _build_undo_policy(current_policy, content, request.skip_waves)
    )
    POLICIES.confirm_write(session, request, name, lambda: (current_policy, restored_policy), option_values)
    reply = session.connection.call(request)
    present_write(session, reply, f"policy {options.short_name(name)} rolled back as revision {reply.revision}")
    if warning := format_ownership_warning(current_policy):
        session.output.warn(warning)


def _find_revision(name: str, revisions: Sequence[policy_pb2.PolicyRevision], id: str) -> policy_pb2.PolicyRevision:
    """Returns the revision with the given ID, or the default undo target if `id` is empty. Raises BadInput."""
    for revision in revisions:
        if revision.id == id or (not id and revision.is_undo_target):
            return revision
    policy = options.short_name(name)
    if not id and any(revision.parents for revision in revisions):
        raise BadInput(
            f"policy {policy} was edited concurrently, so there is no single revision to roll back to",
            f"pass --to-revision; list its revisions: souverixctl rollout history {policy}",
        )
    full_ids = " or ".join(candidate.id for candidate in revisions if candidate.id.startswith(f"{id}-"))
    raise BadInput(
        f"policy {policy} has no revision {id or 'to roll back to'}",
        f"use the full ID: {full_ids}" if full_ids else f"list its revisions: souverixctl rollout history {policy}",
    )


def _build_undo_policy(
    policy: policy_pb2.Policy, content: policy_pb2.PolicySpec, skips_waves: bool
) -> policy_pb2.Policy:
    """Builds the policy to preview for an undo, combining `content` with the current strategy and constraints."""
    undo_policy = policy_pb2.Policy(name=policy.name, spec=content)
    FieldMask(paths=["strategy", "constraints"]).MergeMessage(policy.spec, undo_policy.spec, replace_message_field=True)
    if skips_waves and undo_policy.spec.strategy.waves:
        undo_policy.spec.strategy.ClearField("waves")
    return undo_policy
