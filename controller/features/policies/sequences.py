"""Previews a sequence of policy edits, each as if the earlier ones had finished rolling out."""

from collections.abc import Iterable
from typing import Any

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.features.policies.api import PolicyMethods
from controller.features.policies.effects import PlanInputs
from controller.features.policies.policy_sets import PolicySet
from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.resource import POLICY
from federation.state.state import FederationState
from souverix.v1 import policy_pb2
from souverix.v1.dry_run_pb2 import PlanWritesRequest


class EditSequence:
    """The policy edits of one dry run. Nodes are read from `state`, and everything written so far from `written`."""

    def __init__(
        self, methods: PolicyMethods, state: FederationState, written: FederationState, caller: Caller
    ) -> None:
        self._methods, self._state, self._written, self._caller = methods, state, written, caller
        self._completed = PolicySet()
        self._old_domains = set(written.authority.records)
        self._inputs = PlanInputs(state, written)

    def reload_supply(self) -> None:
        """Makes later previews use the artifacts and supply policies that have been written since."""
        self._inputs = PlanInputs(self._state, self._written)

    async def preview(
        self, request: Any, awaited_policies: Iterable[str], *, is_accepted: bool, is_thorough: bool
    ) -> policy_pb2.PreviewPolicyResponse | None:
        """Previews a request that has just been run on `written`. Raises `AccessDenied` and `InvalidWrite`.

        Returns None for a policy in a new domain, which has no nodes yet.

        Args:
            request: A valid request that creates, updates or deletes a policy.
            awaited_policies: Further policies that are assumed to have finished rolling out.
            is_accepted: Whether the request has succeeded. If not, later previews ignore it.
            is_thorough: Whether to examine more nodes.
        """
        name, spec = _get_edit(request)
        domain, subject = POLICY.parse_name(name)
        if domain not in self._old_domains:
            return None
        for awaited in set(awaited_policies) - {name}:
            self._completed.put(awaited, self._read_written(awaited))
        edit = None if spec is None else PolicyAtRevision(domain, subject.partition("/")[2], spec)
        if is_accepted:
            edit = self._read_written(name)
        owners = {domain, *self._completed.domains.intersection(self._written.authority.get_branch(domain))}
        try:
            access = self._methods.authorize_plan(method_for_request(PlanWritesRequest()), self._caller, owners)
            return await self._methods.plan_edit(
                name, edit, self._completed, access, self._inputs, is_thorough=is_thorough
            )
        finally:
            if is_accepted:
                self._completed.put(name, edit)

    def _read_written(self, name: str) -> PolicyAtRevision | None:
        domain, subject = POLICY.parse_name(name)
        if not POLICY.exists(self._written, domain, subject):
            return None
        spec = POLICY.aspect.require(self._written, domain, subject)
        return PolicyAtRevision(domain, subject.partition("/")[2], spec)


def _get_edit(request: Any) -> tuple[str, policy_pb2.PolicySpec | None]:
    """Returns the name of the policy that a request writes, and the requested spec unless it is a deletion."""
    if isinstance(request, policy_pb2.CreatePolicyRequest):
        return POLICY.name(request.domain, POLICY.subject(request.policy_id)), request.spec
    if isinstance(request, policy_pb2.UpdatePolicyRequest):
        return request.policy.name, request.policy.spec
    return request.name, None
