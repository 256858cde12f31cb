"""Cancels the queued commands and aborts the jobs of users who have lost the operator role.

The controller that wrote a command or job decides, because it authorized the request: a node's controller does not know
the writer's `access.admins`. Cancellations and aborts are ordinary events, so sites of any release obey them.

Work from an earlier incarnation is left alone. After a restore or a rebuild, it can return before the role binding that
allowed it, and neither a cancellation nor an abort can be undone.
"""

from abc import abstractmethod
from collections.abc import Iterator
from functools import partial

from controller.auth.bindings import ROLE_BINDING, read_bindings
from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.access.pending_work import is_unfinished
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key, get_delivery_state
from controller.fleet.revisions.decisions import DecisionLogDraft, draft_stop
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.state_view import StateView, get_resource_name
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import COMMAND, COMMAND_CANCEL, EXISTENCE, JOB
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import CancelRequest, CommandRecord
from souverix.v1.audit_pb2 import AuditRecord
from souverix.v1.command_pb2 import DELIVERY_STATE_PENDING
from souverix.v1.job_pb2 import JobSpec


def may_include(member: str, principal: str) -> bool:
    """Returns whether a binding's member is the principal, or a group of the principal's identity provider.

    Only a token lists a user's groups, so any user of that provider may have acted as a member of the group.
    """
    if member.startswith("group:"):
        return principal.startswith("oidc:") and member.rpartition("@")[2] == principal.rpartition("@")[2]
    return member == principal


class _FormerOperatorReconciler[K](Reconciler[K]):
    """Checks the authors of all unfinished work whenever a role binding changes."""

    needs_recovery = True

    def enqueue_initial(self) -> None:
        """Queues all unfinished work."""
        if self.replica.authorizer.enforced:
            self.queue.scan(self._iter_keys)

    @listens_to("bindings/")
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all unfinished work if a role binding has changed."""
        if applied.select_resources("bindings/", ROLE_BINDING.aspect, EXISTENCE):
            self.enqueue_initial()

    @abstractmethod
    def _iter_keys(self) -> Iterator[K]:
        """Yields the keys of the work that may be unfinished."""

    def _why_unauthorized(self, write: Write | None, domain: str) -> str:
        """Returns why a write that this controller accepted from a user must have no further effect, or ""."""
        if write is None or write.origin != self.replica.identity.origin or write.principal == self.principal:
            return ""
        if self._may_be_operator(write.principal, domain):
            return ""
        return f"{write.principal} no longer has the operator role in {domain}"

    def _may_be_operator(self, principal: str, domain: str) -> bool:
        allows = partial(self.replica.authorizer.allows, Role.OPERATOR, domain=domain)
        if allows(Caller(principal, "")):
            return True
        members = (*self.replica.config.access.admins, *(member for member, _ in read_bindings(self.state)))
        return allows(Caller(principal, "", groups=tuple(each for each in members if may_include(each, principal))))


class FormerOperatorCommands(_FormerOperatorReconciler[Key[CommandRecord]]):
    """Queue keys are unfinished commands."""

    async def reconcile(self, key: Key[CommandRecord]) -> ReconcileResult:
        """Cancels the deliveries of a command that have not been sent, if its issuer may no longer issue it."""
        return partial(self._cancel, key) if self._build_request(self.state, key) else None

    def _iter_keys(self) -> Iterator[Key[CommandRecord]]:
        commands = self.state.table.commands
        for domain in commands.list_domains():
            yield from (Key(domain, subject, COMMAND) for subject in commands.list_unfinished(domain))

    def _cancel(self, key: Key[CommandRecord], proposal: Proposal) -> None:
        if request := self._build_request(proposal, key):
            proposal.write(key.domain, key.subject, COMMAND_CANCEL, request, principal=self.principal)
            record = AuditRecord(action="command.cancelled", resource=key.subject, justification=request.reason)
            self.audit(proposal, key.domain, record)

    def _build_request(self, state_view: StateView, key: Key[CommandRecord]) -> CancelRequest | None:
        if not (reason := self._why_unauthorized(state_view.winner(key), key.domain)):
            return None
        if (command := key.require(state_view)).job:
            return None
        cancellations = read_cancellations(state_view, key.domain, key.subject)
        targets = (DeliveryTarget(key.domain, command.command_id, node) for node in command.nodes)
        queued_nodes = {
            target.node
            for target in targets
            if not cancellations.covers(target.node)
            and get_delivery_state(state_view, get_delivery_key(target)) == DELIVERY_STATE_PENDING
        }
        if not queued_nodes:
            return None
        return CancelRequest(
            command_id=command.command_id, reason=reason, nodes=sorted(queued_nodes | cancellations.nodes)
        )


class FormerOperatorJobs(_FormerOperatorReconciler[Key[JobSpec]]):
    """Queue keys are jobs."""

    async def reconcile(self, key: Key[JobSpec]) -> ReconcileResult:
        """Aborts an unfinished job if its author may no longer issue its commands."""
        return partial(self._abort, key) if self._draft_abort(self.state, key) else None

    def _iter_keys(self) -> Iterator[Key[JobSpec]]:
        return (Key(*job, JOB) for job in list(self.state.iter_subjects_in_all_domains("jobs")))

    def _abort(self, key: Key[JobSpec], proposal: Proposal) -> None:
        if draft := self._draft_abort(proposal, key):
            proposal.write(*draft[0], draft[1], principal=self.principal)
            reason = self._why_unauthorized(proposal.winner(key), key.domain)
            name = get_resource_name(key.domain, key.subject)
            self.audit(proposal, key.domain, AuditRecord(action="job.aborted", resource=name, justification=reason))

    def _draft_abort(self, state_view: StateView, key: Key[JobSpec]) -> DecisionLogDraft | None:
        if not self.has_authority(key.domain):
            return None
        reason = self._why_unauthorized(state_view.winner(key), key.domain)
        job = read_job(state_view, get_resource_name(key.domain, key.subject)) if reason else None
        if job is None or not is_unfinished(self.state, job):
            return None
        return draft_stop(
            state_view,
            job.rollout,
            key.domain,
            cause=reason,
            abort=True,
            reason=reason,
            principal=self.principal,
            now_ms=wall_clock_ms(),
        )
