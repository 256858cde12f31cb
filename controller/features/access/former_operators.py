"""Cancels the queued commands of users who have lost the operator role.

The controller that issued a command decides, because it authorized the command: a node's controller does not know the
issuer's `access.admins`. A cancellation is an ordinary event, so sites of any release obey it.

A command from an earlier incarnation is left alone. After a restore or a rebuild, it can return before the role binding
that allowed it, and a cancellation cannot be undone.
"""

from collections.abc import Iterator
from functools import partial

from controller.auth.bindings import ROLE_BINDING, read_bindings
from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key, get_delivery_state
from controller.fleet.state_view import StateView
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import COMMAND, COMMAND_CANCEL, EXISTENCE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import CancelRequest, CommandRecord
from souverix.v1.audit_pb2 import AuditRecord
from souverix.v1.command_pb2 import DELIVERY_STATE_PENDING


def may_include(member: str, principal: str) -> bool:
    """Returns whether a binding's member is the principal, or a group of the principal's identity provider.

    Only a token lists a user's groups, so any user of that provider may have acted as a member of the group.
    """
    if member.startswith("group:"):
        return principal.startswith("oidc:") and member.rpartition("@")[2] == principal.rpartition("@")[2]
    return member == principal


class FormerOperatorReconciler(Reconciler[Key[CommandRecord]]):
    """Queue keys are unfinished commands."""

    needs_recovery = True

    def enqueue_initial(self) -> None:
        """Queues all unfinished commands."""
        if self.replica.authorizer.enforced:
            self.queue.scan(self._iter_unfinished)

    @listens_to(ROLE_BINDING.aspect, EXISTENCE)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all unfinished commands if a role binding has changed."""
        if any(key.subject.startswith("bindings/") for key in applied.select_keys(ROLE_BINDING.aspect, EXISTENCE)):
            self.enqueue_initial()

    async def reconcile(self, key: Key[CommandRecord]) -> ReconcileResult:
        """Cancels the deliveries of a command that have not been sent, if its issuer may no longer issue it."""
        return partial(self._cancel, key) if self._build_request(self.state, key) else None

    def _iter_unfinished(self) -> Iterator[Key[CommandRecord]]:
        commands = self.state.table.commands
        for domain in commands.list_domains():
            yield from (Key(domain, subject, COMMAND) for subject in commands.list_unfinished(domain))

    def _cancel(self, key: Key[CommandRecord], proposal: Proposal) -> None:
        if request := self._build_request(proposal, key):
            proposal.write(key.domain, key.subject, COMMAND_CANCEL, request, principal=self.principal)
            record = AuditRecord(action="command.cancelled", resource=key.subject, justification=request.reason)
            self.audit(proposal, key.domain, record)

    def _build_request(self, state_view: StateView, key: Key[CommandRecord]) -> CancelRequest | None:
        write = state_view.winner(key)
        if write is None or write.origin != self.replica.identity.origin or write.principal == self.principal:
            return None
        command = write.body()
        if command.job or self._may_be_operator(write.principal, key.domain):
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
        reason = f"{write.principal} no longer has the operator role in {key.domain}"
        return CancelRequest(
            command_id=command.command_id, reason=reason, nodes=sorted(queued_nodes | cancellations.nodes)
        )

    def _may_be_operator(self, principal: str, domain: str) -> bool:
        allows = partial(self.replica.authorizer.allows, Role.OPERATOR, domain=domain)
        if allows(Caller(principal, "")):
            return True
        members = (*self.replica.config.access.admins, *(member for member, _ in read_bindings(self.state)))
        return allows(Caller(principal, "", groups=tuple(each for each in members if may_include(each, principal))))
