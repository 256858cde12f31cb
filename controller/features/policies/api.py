"""Policies of domains. `controller/fleet/twin/effective.py` decides which policies govern a node."""

from __future__ import annotations

from typing import Any

from controller.auth.caller import Caller
from controller.features.nodes.reads import snapshot_of
from controller.features.policies.advice import advise
from controller.fleet.layers.modes import with_mode
from controller.fleet.resource import POLICY
from controller.fleet.twin.effective import policies_of
from controller.fleet.twin.fields import check_policy_spec
from controller.readmodel.filter import Mask, compile_filter
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from controller.replica.node_rules import freshness_of
from controller.rpc.resources import ResourceMethods
from souverix.v1 import policy_pb2


class PolicyMethods(ResourceMethods[policy_pb2.Policy]):
    """The service of one replica."""

    kind = POLICY
    check = staticmethod(check_policy_spec)
    with_defaults = staticmethod(with_mode)

    async def list(self, request: Any, caller: Caller) -> Any:
        """Returns a page of policies, and the domains above from which others are inherited."""
        reply = await super().list(request, caller)
        if request.domain and not request.page_token:
            ancestors = (self._state.authority.path_of(request.domain) or ())[:-1]
            reply.inherited_from.extend(
                each for each in ancestors if policies_of(self._state, each)
            )
        return reply

    async def explain_policy(
        self, request: policy_pb2.ExplainPolicyRequest, caller: Caller
    ) -> policy_pb2.ExplainPolicyResponse:
        """Says whether it is safe to bring a policy to more nodes."""
        policy = self.required(request.name)
        subtree = self._state.authority.subtree_of(policy.domain)
        await self._replica.nodes.caught_up()
        freshness = freshness_of(self._replica)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        governed = snapshot.columns.in_domains(set(subtree)) & _matching(
            snapshot, f'policy = "{policy.id}"'
        )
        reply = policy_pb2.ExplainPolicyResponse(
            node_count=int(governed.sum()),
            following_count=int((governed & _matching(snapshot, "drift.state = IN_SPEC")).sum()),
            failed_count=int((governed & _matching(snapshot, "health = FAILED")).sum()),
        )
        reply.advice, reasons = advise(reply, freshness.why_unknown(subtree))
        reply.reasons.extend(reasons)
        return reply


def _matching(snapshot: Snapshot, text: str) -> Mask:
    return compile_filter(text)(snapshot, ALL_ROWS)
