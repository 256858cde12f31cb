"""ControlRollout: authorizes and records user actions on the rollout of a policy or job."""

from __future__ import annotations

from collections.abc import Collection

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.features.rollouts.status import build_rollout_message
from controller.fleet.resource import POLICY, ResourceKind
from controller.fleet.revisions import marks
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.rollouts.controls import draft_policy_action, draft_user_stop
from controller.fleet.rollouts.jobs import Job, read_job
from controller.fleet.state_view import StateView
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_text
from controller.replica.node_rules import check_autonomy, check_etag
from controller.replica.writes import WriteContext
from controller.rpc.rules.autonomy_checks import permissions_to_roll_out, permissions_to_run
from controller.rpc.rules.freeze_checks import authorize_emergency
from controller.rpc.services import ServicePart
from controller.rpc.writes import write
from federation.errors import InvalidField, WrongState
from federation.events.aspects import JOB
from souverix.v1 import job_pb2
from souverix.v1.rollout_pb2 import (
    ROLLOUT_ACTION_ABORT,
    ROLLOUT_ACTION_APPROVE,
    ROLLOUT_ACTION_OVERRIDE,
    ROLLOUT_ACTION_PAUSE,
    ROLLOUT_ACTION_RETRY,
    ROLLOUT_ACTION_UNDO,
    ControlRolloutRequest,
    ControlRolloutResponse,
)

_JOB = ResourceKind(job_pb2.Job, "jobs", JOB)

#: These actions only protect the fleet, so a disconnected controller needs no autonomy for them.
_STOP_ACTIONS = (ROLLOUT_ACTION_PAUSE, ROLLOUT_ACTION_ABORT)


class RolloutControl(ServicePart):
    """Implements ControlRollout on one replica."""

    async def control_rollout(
        self, request: ControlRolloutRequest, caller: Caller
    ) -> ControlRolloutResponse:
        """Approves, pauses, resumes, aborts, retries, undoes or overrides a rollout.

        Raises `InvalidField`, `NotFound`, `EtagMismatch`, `AccessDenied` if an author tries to approve, and
        `WrongState` if the action does not apply.
        """
        is_job = request.name.split("/")[2:3] == [_JOB.collection]
        kind = _JOB if is_job else POLICY
        domain, subject = kind.parse_name(request.name)
        _validate(request, is_job=is_job)
        revision = ""

        def decide(context: WriteContext) -> None:
            nonlocal revision
            state_view = context.proposal
            check_domain(state_view, domain)
            check_etag(request.etag, kind.etag(state_view, domain, subject), request.name)
            if not is_job:
                history = read_policy_history(state_view, domain, subject.partition("/")[2])
                revision = self._control_policy(context, history, request, caller)
                context.add_audit_details({"revision": revision})
            elif job := read_job(state_view, request.name):
                _control_job(context, job, request)
            else:
                raise kind.not_found_error(domain, subject)

        def show(state_view: StateView, reply: ControlRolloutResponse) -> None:
            if rollout := build_rollout_message(state_view, request.name):
                reply.rollout.CopyFrom(rollout)
            reply.revision = revision or reply.rollout.revision

        reply: ControlRolloutResponse = await write(
            self._replica, request, caller, domain, request.name, decide, show
        )
        return reply

    def _control_policy(
        self,
        context: WriteContext,
        history: PolicyHistory,
        request: ControlRolloutRequest,
        caller: Caller,
    ) -> str:
        """Authorizes and records a user action on a policy's rollout. Returns the ID of the affected revision."""
        state_view, override_domain = context.proposal, ""
        if request.action not in _STOP_ACTIONS:
            check_autonomy(context, permissions_to_roll_out(history), history.owner)
        if request.action == ROLLOUT_ACTION_APPROVE:
            _require_second_user(caller.principal, history.authors, history.name)
        elif request.action == ROLLOUT_ACTION_OVERRIDE:
            override_domain = authorize_emergency(
                context,
                self._replica.authorizer,
                caller,
                history.owner,
                history.name,
                request.reason,
            ).domain
        return draft_policy_action(
            state_view,
            context.write,
            history,
            request,
            caller.principal,
            state_view.wall_ms,
            override_domain,
        )


def _validate(request: ControlRolloutRequest, *, is_job: bool) -> None:
    check_text(request.reason, "reason")
    if not request.action:
        raise InvalidField("action", "is required")
    if is_job and request.action in (ROLLOUT_ACTION_UNDO, ROLLOUT_ACTION_OVERRIDE):
        raise InvalidField("action", "applies only to policies; create another job instead")
    if request.action == ROLLOUT_ACTION_OVERRIDE and not request.reason:
        raise InvalidField("reason", "is required for an emergency override")
    if request.skip_waves and request.action != ROLLOUT_ACTION_UNDO:
        raise InvalidField("skip_waves", "applies only to an undo")


def _control_job(context: WriteContext, job: Job, request: ControlRolloutRequest) -> None:
    """Validates and records a pause, abort, approval, resume or retry of a job."""
    state_view, principal = context.proposal, context.principal
    if request.revision not in ("", job.revision):
        raise WrongState(f"{job.name} is now at revision {job.revision}", subject=job.name)
    if job.marks.has_abort and request.action != ROLLOUT_ACTION_ABORT:
        raise WrongState(
            f"{job.name} was aborted and cannot be restarted; create a new job", subject=job.name
        )
    if job.has_expired(state_view.wall_ms):
        raise WrongState(f"{job.name} has expired; create a new job", subject=job.name)
    if request.action in _STOP_ACTIONS:
        draft = draft_user_stop(state_view, job.rollout, request, principal, state_view.wall_ms)
    else:
        check_autonomy(context, permissions_to_run(job.spec.action), job.rollout.owner)
        if request.action == ROLLOUT_ACTION_APPROVE:
            _require_second_user(principal, [job.author], job.name)
            draft = marks.draft_approval(
                state_view, job.rollout, principal, job.spec.strategy, state_view.wall_ms
            )
        else:
            draft = marks.draft_resume(
                state_view, job.rollout, retry=request.action == ROLLOUT_ACTION_RETRY
            )
    if draft is not None:
        context.write(*draft[0], draft[1])


def _require_second_user(principal: str, authors: Collection[str], name: str) -> None:
    if principal in authors:
        raise AccessDenied(
            f"{principal} is an author of this change to {name}; another user must approve it",
            principal=principal,
            next_step="ask a user who is not an author to review and approve the change",
        )
