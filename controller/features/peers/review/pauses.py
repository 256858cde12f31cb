"""Pauses the rollouts that an import would start, before their events are in the log.

An import takes several commits, and a rollout can start after any of them. A dry run of the volume therefore finds the
revision that is active after each commit, and the pauses are committed first. They also survive a failover midway.
"""

from typing import Final

from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.revisions.decisions import RolloutId, Writer
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.rollouts.controls import draft_user_stop, stop_locally
from controller.fleet.rollouts.domain_rollouts import DomainRollout, domain_rollouts_in
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.rollouts.preconditions import find_site_revision
from controller.fleet.state_view import StateView
from controller.sync.bundle.resources import Resource, find_relinked, find_resource
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import controller_pb2, rollout_pb2

REASON: Final = "imported with rollouts paused"

#: Maximum number of names in each list of an `ImportResult`.
MAX_LISTED: Final = 1000


class ImportPauses:
    """The rollouts to pause in `domain`, for an import that takes the state `before` to the scratch state `after`."""

    def __init__(self, before: FederationState, after: FederationState, domain: str, now_ms: int) -> None:
        self._before, self._after, self._domain, self._now_ms = before, after, domain, now_ms
        #: The rollouts, in the order in which they would start, with the name of their policy or job.
        self.rollouts: dict[RolloutId, str] = {}
        self._unpaused_names: set[str] = set()

    def observe(self, applied_commit: AppliedCommit) -> None:
        """Adds the rollouts that could start after a commit of the dry run."""
        resources = {find_resource(key.domain, key.subject) for key in applied_commit.non_node_keys()}
        if applied_commit.authority_changed:
            resources |= find_relinked(self._before, self._after, self._domain)
        for resource in sorted(resources):
            if resource.collection == "policies":
                self._add_policy(resource)
            elif resource.collection == "jobs":
                self._add_job(resource)

    def add_unfinished(self) -> None:
        """Adds the inherited rollouts that still have nodes to update. They may be waiting for the bundle's content."""
        for domain_rollout in domain_rollouts_in(self._after, self._domain):
            record = domain_rollout.key_in(self._domain).read(self._before)
            if not domain_rollout.is_owner and record is not None and record.has_changes:
                self._add_running(domain_rollout)

    def report(self, result: controller_pb2.ImportResult) -> None:
        """Lists the paused rollouts in `result`, and the changes that no pause can hold back."""
        result.paused_rollouts.extend(sorted(set(self.rollouts.values()))[:MAX_LISTED])
        result.unpaused_changes.extend(sorted(self._unpaused_names)[:MAX_LISTED])

    def draft(self, state_view: StateView, write: Writer, rollout: RolloutId, user: str) -> None:
        """Drafts the pause of one of `rollouts` on behalf of `user`."""
        now_ms = self._now_ms
        if rollout.owner != self._domain:
            stop_locally(state_view, write, rollout, self._domain, principal=user, reason=REASON, now_ms=now_ms)
            return
        request = rollout_pb2.ControlRolloutRequest(action=rollout_pb2.ROLLOUT_ACTION_PAUSE, reason=REASON)
        if draft := draft_user_stop(state_view, rollout, request, user, now_ms):
            write(*draft[0], draft[1])

    def _add_running(self, domain_rollout: DomainRollout) -> None:
        resource = Resource(domain_rollout.owner, domain_rollout.subject)
        if domain_rollout.is_job:
            self._add_job(resource)
            return
        revision = find_site_revision(self._read_history(self._after, resource)).revision
        if revision is not None and revision.is_staged:
            self._add(revision.rollout, resource)

    def _add_policy(self, policy: Resource) -> None:
        before, after = (self._read_history(state, policy) for state in (self._before, self._after))
        # No pause holds back a rollback.
        old_target = after.find(id_or_empty(before.target))
        is_rolled_back = old_target is not None and old_target.is_aborted
        if is_rolled_back:
            self._unpaused_names.add(policy.name)
        # A pause assumes that the site has run every earlier unstaged revision, unless that one is paused too.
        for revision in reversed(after.revisions):
            known = before.find(revision.id)
            if revision.is_approved and not (revision.is_staged or (known and known.is_approved)):
                self._add(revision.rollout, policy)
        old, new = (find_site_revision(history).revision for history in (before, after))
        if new is not None and new.is_staged and new.id != id_or_empty(old):
            self._add(new.rollout, policy)
        # The merge revision is written after the import, and inherits the pause of an imported parent.
        for head in after.heads if after.awaits_merge else ():
            if before.find(head.id) is None and head.is_staged:
                self._add(head.rollout, policy)
            elif before.find(head.id) is None:
                self._unpaused_names.add(policy.name)

    def _add_job(self, resource: Resource) -> None:
        job = read_job(self._after, resource.name, self._domain)
        if job is None or job.has_expired(self._now_ms) or job.decisions.is_paused:
            return
        record = DomainRollout(self._domain, *resource).key_in(self._domain).read(self._before)
        has_completed = (
            record is not None
            and record.revision == job.revision
            and record.state == rollout_pb2.ROLLOUT_STATE_COMPLETED
        )
        if not has_completed:
            self._add(job.rollout, resource)

    def _add(self, rollout: RolloutId, resource: Resource) -> None:
        if self._after.authority.is_within(self._domain, rollout.owner):
            self.rollouts[rollout] = resource.name
        else:
            self._unpaused_names.add(resource.name)

    def _read_history(self, state: FederationState, policy: Resource) -> PolicyHistory:
        return read_policy_history(state, policy.domain, policy.id, self._domain)
