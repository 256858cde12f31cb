"""ControlRollout: authorizes and records user actions on the rollout of a policy or job."""

from collections.abc import Collection

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.errors.exceptions import AccessDenied
from controller.features.rollouts.access import build_not_found_error, may_know_of, resolve_domain_rollout, takes_part
from controller.features.rollouts.rollout import read_rollout, read_rollout_record
from controller.features.rollouts.status import build_rollout_message, parse_domain_rollout_name
from controller.fleet.assignment.redundancy_groups import find_group_rule
from controller.fleet.resource import JOB_KIND, POLICY
from controller.fleet.revisions import decisions
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.rollouts.controls import draft_policy_action, draft_user_stop
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.exceptions import DEFAULT_TTL_MS, MAX_GROUPS, MAX_TTL_MS, exception_key
from controller.fleet.rollouts.jobs import DAY_MS, Job, read_job, why_revoked
from controller.fleet.rollouts.local_control import LOCAL_ACTIONS, draft_local_action
from controller.fleet.state_view import StateView, find_node_placement, get_authority_table, timestamp
from controller.fleet.twin.domain import check_domain
from controller.replica.node_rules import check_autonomy, check_etag
from controller.replica.writes import WriteContext, audit_override
from controller.rpc.admission.autonomy_checks import permissions_to_roll_out
from controller.rpc.admission.freeze_checks import authorize_exception
from controller.rpc.services import ServicePart
from controller.rpc.writes import write
from federation.errors import InvalidField, NotFound, WrongState
from federation.limits.values import check_text
from souverix.v1.rollout_pb2 import (
    ROLLOUT_ACTION_ABORT,
    ROLLOUT_ACTION_APPROVE,
    ROLLOUT_ACTION_OVERRIDE,
    ROLLOUT_ACTION_PAUSE,
    ROLLOUT_ACTION_PROMOTE,
    ROLLOUT_ACTION_RESUME,
    ROLLOUT_ACTION_RETRY,
    ROLLOUT_ACTION_UNDO,
    ROLLOUT_STATE_COMPLETED,
    ROLLOUT_STATE_PAUSED,
    ControlRolloutRequest,
    ControlRolloutResponse,
    RolloutException,
)

#: These actions only protect the fleet, so a disconnected controller needs no autonomy for them.
_STOP_ACTIONS = (ROLLOUT_ACTION_PAUSE, ROLLOUT_ACTION_ABORT)


class RolloutControl(ServicePart):
    """Implements ControlRollout on one replica."""

    async def control_rollout(self, request: ControlRolloutRequest, caller: Caller) -> ControlRolloutResponse:
        """Approves, pauses, resumes, aborts, retries, promotes or undoes a rollout, or grants it an exception.

        An action on a share applies only to the share's subtree. See `resolve_domain_rollout`.

        Raises `InvalidField`, `NotFound`, `EtagMismatch`, `AccessDenied` if an author tries to approve or the caller
        may not override a freeze, and `WrongState` if the action does not apply.
        """
        is_job = request.name.split("/")[2:3] == [JOB_KIND.collection]
        kind = JOB_KIND if is_job else POLICY
        _validate(request, is_job=is_job)
        domain_rollout, method = parse_domain_rollout_name(request.name), method_for_request(request)
        if request.action in LOCAL_ACTIONS:
            domain_rollout = await resolve_domain_rollout(
                self._replica, request.name, Role.DOMAIN_ADMIN, method, caller
            )
            # The master-of-record must not resolve the name differently.
            request.name = domain_rollout.share_name
        else:
            self._replica.authorizer.require(Role.DOMAIN_ADMIN, method, caller, domain_rollout.domain)
            if not (domain_rollout.is_owner or request.action == ROLLOUT_ACTION_OVERRIDE):
                raise InvalidField("action", f"applies only to the whole rollout, {domain_rollout.name}")
        domain, subject = domain_rollout.domain, domain_rollout.subject
        revision, is_visible = "", await takes_part(self._replica, domain_rollout)
        was_not_paused = False
        # Every later check, starting with the etag, would reveal something about a hidden policy or job.
        if not (is_visible or may_know_of(self._replica, caller, domain_rollout)):
            raise build_not_found_error(request.name, domain_rollout)

        def decide(context: WriteContext) -> None:
            nonlocal revision, was_not_paused
            state_view = context.proposal
            check_domain(state_view, domain)
            check_etag(request.etag, kind.etag(state_view, domain_rollout.owner, subject), request.name)
            if request.action == ROLLOUT_ACTION_RESUME and domain_rollout.is_owner:
                was_not_paused = not _is_paused(state_view, domain_rollout, request.revision)
            if request.action == ROLLOUT_ACTION_OVERRIDE:
                self._grant_exception(context, domain_rollout, request, caller)
            elif not domain_rollout.is_owner:
                revision = _control_share(context, domain_rollout, request)
            elif not is_job:
                history = read_policy_history(state_view, domain, subject.partition("/")[2])
                revision = _control_policy(context, history, request)
                context.add_audit_details({"revision": revision})
            elif job := read_job(state_view, request.name):
                _control_job(context, job, request)
            else:
                raise kind.not_found_error(domain, subject)

        def show(state_view: StateView, reply: ControlRolloutResponse) -> None:
            if is_visible and (rollout := build_rollout_message(state_view, request.name)):
                reply.rollout.CopyFrom(rollout)
            reply.revision, reply.was_not_paused = revision, was_not_paused

        reply: ControlRolloutResponse = await write(self._replica, request, caller, domain, request.name, decide, show)
        return reply

    def _grant_exception(
        self, context: WriteContext, domain_rollout: DomainRollout, request: ControlRolloutRequest, caller: Caller
    ) -> None:
        """Authorizes, audits and records an exception in the rollout's domain. A TTL of zero ends the
        exception.
        """
        state_view, now_ms = context.proposal, context.proposal.wall_ms
        rollout = read_rollout(state_view, domain_rollout)
        if rollout is None or not get_authority_table(state_view).is_within(
            domain_rollout.domain, domain_rollout.owner
        ):
            raise NotFound(
                f"domain {domain_rollout.domain} neither declares nor inherits {domain_rollout.name}",
                subject=request.name,
                domain=domain_rollout.domain,
            )
        key = exception_key(domain_rollout.domain, domain_rollout.name)
        ttl_ms = request.ttl.ToMilliseconds() if request.HasField("ttl") else DEFAULT_TTL_MS
        exception = RolloutException(reason=request.reason, expire_time=timestamp(now_ms + ttl_ms))
        if ttl_ms:
            if rollout.job:
                _require_running(rollout.job, now_ms)
                exception.job_create_time.FromMilliseconds(rollout.job.create_ms)
            elif rollout.history:
                check_autonomy(context, permissions_to_roll_out(rollout.history), domain_rollout.domain)
            if request.lifts_freezes or not request.groups:
                exception.freeze_domain = authorize_exception(
                    state_view, self._replica.authorizer, caller, domain_rollout.domain, now_ms
                )
            self._require_groups(state_view, domain_rollout.domain, request.groups)
            exception.groups.extend(sorted(set(request.groups)))
            audit_override(context, caller, [domain_rollout.domain], request.name, request.reason)
        elif (key.read(state_view) or RolloutException()).expire_time.ToMilliseconds() <= now_ms:
            raise WrongState(
                f"domain {domain_rollout.domain} has no active exception for {domain_rollout.name}",
                subject=request.name,
            )
        context.write(*key, exception)

    def _require_groups(self, state_view: StateView, domain: str, names: Collection[str]) -> None:
        """Raises `InvalidField` unless each named redundancy group has a member in the subtree of `domain`."""
        if not names:
            return
        index = self._replica.nodes.groups
        if not index.is_ready:
            raise WrongState(
                "this controller is still indexing its nodes; try again shortly", subject=f"domains/{domain}"
            )
        labels = {
            subdomain: rule.label
            for subdomain in get_authority_table(state_view).list_subtree(domain)
            if (rule := find_group_rule(state_view, subdomain))
        }
        distinct_labels = set(labels.values())
        for name in names:
            if not any(
                (placement := find_node_placement(state_view, f"nodes/{node}"))
                and labels.get(placement.domain) == label
                for label in distinct_labels
                for node in index.find_nodes(label, name)
            ):
                hint = (
                    f"a group's name is the value of the node label {' or '.join(sorted(distinct_labels))}"
                    if labels
                    else "no redundancy label is declared"
                )
                raise InvalidField(
                    "groups", f"names {name!r}, but this controller knows no such redundancy group in {domain}; {hint}"
                )


def _is_paused(state_view: StateView, domain_rollout: DomainRollout, revision_id: str) -> bool:
    """Returns whether the owner's rollout is paused. `revision_id` is the requested revision, if any."""
    rollout = read_rollout(state_view, domain_rollout)
    if rollout and rollout.job and rollout.job.decisions.is_paused:
        return True
    if rollout and (history := rollout.history):
        revisions = (history.find(revision_id),) if revision_id else (history.target, history.current, history.latest)
        if any(revision and revision.decisions.is_paused and not revision.is_aborted for revision in revisions):
            return True
    message = build_rollout_message(state_view, domain_rollout.name)
    return message is not None and message.state == ROLLOUT_STATE_PAUSED


def _control_policy(context: WriteContext, history: PolicyHistory, request: ControlRolloutRequest) -> str:
    """Authorizes and records a user action on a policy's rollout. Returns the ID of the affected revision."""
    state_view, principal = context.proposal, context.principal
    if request.action not in _STOP_ACTIONS:
        check_autonomy(context, permissions_to_roll_out(history), history.owner)
    if request.action == ROLLOUT_ACTION_APPROVE:
        _require_second_user(principal, history.authors, history.name)
    return draft_policy_action(state_view, context.write, history, request, principal, state_view.wall_ms)


def _control_share(context: WriteContext, domain_rollout: DomainRollout, request: ControlRolloutRequest) -> str:
    """Records a local action on an inherited rollout. Returns the ID of the affected revision, unless it is a job.

    No autonomy is required: a stop only protects the subtree, and a resume or retry only continues what the owner has
    already decided.
    """
    state_view = context.proposal
    rollout = read_rollout(state_view, domain_rollout)
    if rollout is None or (source := rollout.job or rollout.history) is None:
        raise NotFound(f"{domain_rollout.name} not found on this controller", subject=request.name)
    if job := rollout.job:
        _require_controllable(job, request, state_view.wall_ms)
        record = read_rollout_record(state_view, domain_rollout, rollout.lead_domain)
        has_completed = record.state == ROLLOUT_STATE_COMPLETED and rollout.matches_record(record)
        # A job can complete during the pause of a subtree whose nodes had all started it.
        if has_completed and request.action != ROLLOUT_ACTION_RESUME:
            raise WrongState(
                f"{job.name} has completed; create a job in {domain_rollout.domain} to repeat it", subject=job.name
            )
    revision = draft_local_action(
        state_view, context.write, domain_rollout, source, request, context.principal, state_view.wall_ms
    )
    if revision:
        context.add_audit_details({"revision": revision})
    return revision


def _validate(request: ControlRolloutRequest, *, is_job: bool) -> None:
    check_text(request.reason, "reason")
    if not request.action:
        raise InvalidField("action", "is required")
    if is_job and request.action in (ROLLOUT_ACTION_PROMOTE, ROLLOUT_ACTION_UNDO):
        raise InvalidField("action", "applies only to policies; create another job instead")
    if request.action == ROLLOUT_ACTION_OVERRIDE:
        if not request.reason:
            raise InvalidField("reason", "is required for an exception")
        if request.revision:
            raise InvalidField("revision", "must be unset, because an exception covers all revisions")
        if not 0 <= request.ttl.ToMilliseconds() <= MAX_TTL_MS:
            raise InvalidField("ttl", f"must be between zero and {MAX_TTL_MS // DAY_MS} days")
        if len(request.groups) > MAX_GROUPS or not all(request.groups):
            raise InvalidField("groups", f"must have at most {MAX_GROUPS} names, none of them empty")
        for group in request.groups:
            check_text(group, "groups")
    elif request.HasField("ttl"):
        raise InvalidField("ttl", "applies only to an override")
    elif request.groups or request.lifts_freezes:
        field = "groups" if request.groups else "lifts_freezes"
        raise InvalidField(field, "applies only to an override")
    if request.skip_waves and request.action != ROLLOUT_ACTION_UNDO:
        raise InvalidField("skip_waves", "applies only to an undo")


def _control_job(context: WriteContext, job: Job, request: ControlRolloutRequest) -> None:
    """Validates and records a pause, abort, approval, resume or retry of a job."""
    state_view, principal = context.proposal, context.principal
    _require_controllable(job, request, state_view.wall_ms)
    if request.action in _STOP_ACTIONS:
        draft = draft_user_stop(state_view, job.rollout, request, principal, state_view.wall_ms)
    else:
        if request.action == ROLLOUT_ACTION_APPROVE:
            _require_second_user(principal, [job.author], job.name)
            draft = decisions.draft_approval(state_view, job.rollout, principal, job.spec.strategy, state_view.wall_ms)
        else:
            draft = decisions.draft_resume(state_view, job.rollout, retry=request.action == ROLLOUT_ACTION_RETRY)
    if draft is not None:
        context.write(*draft[0], draft[1])


def _require_controllable(job: Job, request: ControlRolloutRequest, now_ms: int) -> None:
    if request.revision not in ("", job.revision):
        raise WrongState(f"{job.name} is now at revision {job.revision}", subject=job.name)
    _require_running(job, now_ms, may_be_aborted=request.action == ROLLOUT_ACTION_ABORT)


def _require_running(job: Job, now_ms: int, *, may_be_aborted: bool = False) -> None:
    if job.decisions.has_abort and not may_be_aborted:
        raise WrongState(f"{job.name} was aborted and cannot be restarted; create a new job", subject=job.name)
    if job.is_revoked and not may_be_aborted:
        raise WrongState(f"{job.name} cannot continue: {why_revoked(job)}; create a new job", subject=job.name)
    if job.has_expired(now_ms):
        raise WrongState(f"{job.name} has expired; create a new job", subject=job.name)


def _require_second_user(principal: str, authors: Collection[str], name: str) -> None:
    if principal in authors:
        raise AccessDenied(
            f"{principal} is an author of this change to {name}; another user must approve it",
            principal=principal,
            next_step="ask a user who is not an author to review and approve the change",
        )
