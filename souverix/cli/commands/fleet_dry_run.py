"""Asks the controller what would become of the requests that `apply` is going to send."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any

from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet_changes import Plan, ResourceChange, list_steps
from souverix.cli.commands.fleet_rollouts import find_prune_blockers
from souverix.cli.commands.node_batches import to_api_error
from souverix.cli.commands.supply.artifacts import ARTIFACTS
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.v1 import policy_pb2
from souverix.v1.dry_run_pb2 import PlannedOutcome, PlanWritesRequest
from souverix.version import UNPROTECTED_NODE_KEY

#: A message is sent once it has this size. With one more request, it stays below the message size limit.
MESSAGE_BYTES = 512 * 1024

#: Maximum number of invalid resources that an error lists.
MAX_LISTED_ERRORS = 20

_METHOD = "/souverix.v1.DryRunService/PlanWrites"


def dry_run(session: Session, plan: Plan, *, thorough: bool = False) -> Plan:
    """Returns the plan with the controller's verdict on each change. Call it with the client name of the real writes.

    Raises:
        BadInput: If a declared resource is invalid.
        ApiError: If the dry run fails.
    """
    changes = [
        replace(change, prune_blockers=find_prune_blockers(session, change, plan.changes))
        if change.action == "delete" and not change.blocker
        else change
        for change in plan.changes
    ]
    if not (steps := [(step.change, request) for step in list_steps(changes) for request in step.requests]):
        return plan._replace(changes=changes)
    try:
        replies = session.connection.stream(lambda: _iter_messages(steps, thorough=thorough))
        all_outcomes = [outcome for reply in replies for outcome in reply.outcomes]
    except ApiError as error:
        if error.code is not StatusCode.UNIMPLEMENTED:
            raise
        session.output.warn(
            "the controller is too old for a dry run, so invalid changes may fail only when they are applied, and each "
            "policy's plan ignores the other changes"
        )
        changes = [_check_without_dry_run(session, change, thorough=thorough) for change in changes]
    else:
        outcomes = defaultdict(list)
        for (change, _), outcome in zip(steps, all_outcomes, strict=True):
            outcomes[change.name].append(outcome)
        # Nodes run a release until the deferred prune of its policy has rolled out, which a dry run cannot simulate.
        deferred = {change.name for change in changes if change.prune_blockers}
        for change in changes:
            if change.kind is ARTIFACTS and not deferred.isdisjoint(change.prune_blockers):
                del outcomes[change.name]
        changes = [_add_outcomes(session, change, outcomes[change.name]) for change in changes]
    _reject_invalid(changes)
    # The controller can store a value that differs from the file's, but equals the current one.
    unchanged = {change.name: change for change in changes if change.is_unchanged and not change.error}
    return plan._replace(
        changes=[change for change in changes if change.name not in unchanged],
        recordings=[*plan.recordings, *(change for change in unchanged.values() if change.needs_recording)],
    )


def _iter_messages(steps: Sequence[tuple[ResourceChange, Any]], *, thorough: bool) -> Iterator[PlanWritesRequest]:
    message, size_bytes = PlanWritesRequest(), 0
    for change, request in steps:
        if size_bytes >= MESSAGE_BYTES:
            yield message
            message, size_bytes = PlanWritesRequest(), 0
        write = message.writes.add(thorough=thorough, awaited_policies=change.prune_blockers)
        write.request.Pack(request)
        size_bytes += write.ByteSize()
    yield message


def _add_outcomes(session: Session, change: ResourceChange, outcomes: Sequence[PlannedOutcome]) -> ResourceChange:
    fields: dict[str, Any] = {}
    for outcome in outcomes:
        if outcome.HasField("error"):
            # A write is sent even so, because its master-of-record may know more than this controller. A prune is not,
            # nor a write that erases keys, which an older master-of-record would accept.
            error = to_api_error(outcome.error, _METHOD, session.connection.address)
            is_destructive = change.action == "delete" or UNPROTECTED_NODE_KEY in error.metadata
            fields.setdefault("blocker" if is_destructive else "refusal", error)
        if outcome.HasField("denial"):
            fields.setdefault("denial", outcome.denial.message)
        if outcome.HasField("preview"):
            fields["preview"] = outcome.preview
        if outcome.HasField("preview_error"):
            fields["preview_error"] = outcome.preview_error.message
    if change.action == "change" and outcomes and outcomes[-1].HasField("stored_spec"):
        after = deepcopy(change.after)
        if outcomes[-1].stored_spec.Unpack(after.spec) and after != change.after:
            fields["after"] = after
    return replace(change, **fields) if fields else change


def _check_without_dry_run(session: Session, change: ResourceChange, *, thorough: bool) -> ResourceChange:
    """Previews a policy at a controller of release 0.1.0, which would also let `apply` delete an enrolled node."""
    if change.blocker:
        return change
    if change.kind is NODES and change.action == "delete":
        next_step = f"upgrade the controller, or run `souverixctl delete node {change.before.id}`"
        return replace(change, blocker=BadInput("the node may be enrolled, and then needs decommissioning", next_step))
    if change.kind is not POLICIES:
        return change
    spec = change.after and change.after.spec
    try:
        preview = session.connection.call(
            policy_pb2.PreviewPolicyRequest(name=change.name, spec=spec, thorough=thorough)
        )
    except ApiError as error:
        is_invalid = error.code is StatusCode.INVALID_ARGUMENT
        return replace(change, refusal=error) if is_invalid else replace(change, preview_error=error.message)
    return replace(change, preview=preview)


def _reject_invalid(changes: Sequence[ResourceChange]) -> None:
    """Raises `BadInput` if the controller has rejected a change because of its file."""
    errors, has_failed_creation = [], False
    for change in changes:
        if (refusal := change.refusal) is not None:
            # A missing domain or node is no mistake in the files if they declare it.
            is_dangling = refusal.code is StatusCode.NOT_FOUND and not has_failed_creation
            if is_dangling or refusal.code is StatusCode.INVALID_ARGUMENT:
                errors.append(f"{change.location}: {change.subject} is invalid: {refusal.message}")
        has_failed_creation |= change.action == "create" and change.error is not None
    if omitted := errors[MAX_LISTED_ERRORS:]:
        errors[MAX_LISTED_ERRORS:] = [f"and {len(omitted)} more"]
    if errors:
        raise BadInput("\n".join(errors), "fix the resource files; nothing was changed")
