"""RPCs that change a node's lifecycle stage or reset its agent key. `controller/fleet/lifecycle` defines the
transitions.
"""

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.features.nodes.writes import prepare_change, write_node
from controller.fleet.attestation.record import verified_ms
from controller.fleet.lifecycle.decommissioning import decommission_start_ms
from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.revocation.nodes import build_node_revocation, certificate_owner
from controller.fleet.revocation.targets import identity_subject
from controller.fleet.state_view import StateView
from controller.fleet.supply.hardware import get_effective_hardware
from controller.fleet.twin.node import LocatedNode
from controller.nodelink.agent_keys import draft_key_release, draft_tpm_release
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import ACTUAL_STATE, ATTESTATION, INVENTORY, LIFECYCLE, NODE_SPEC
from federation.limits.nodes import check_node_spec
from federation.limits.values import check_text
from souverix.v1 import lifecycle_pb2, node_pb2


class NodeLifecycle(ServicePart):
    """Implements TransitionNode and ResetAgentKey."""

    async def transition_node(
        self, request: node_pb2.TransitionNodeRequest, caller: Caller
    ) -> node_pb2.TransitionNodeResponse:
        """Moves a node to another lifecycle stage. Raises `InvalidField` if the transition is unknown."""
        check_text(request.reason, "reason")
        check_text(request.exit_condition, "exit_condition")
        if int(request.transition) not in set(LifecycleTrigger):
            raise InvalidField(
                "transition",
                f"{request.transition} is not valid; expected one of: "
                f"{', '.join(trigger.name for trigger in LifecycleTrigger)}",
            )
        transition = LifecycleTrigger(request.transition)

        def decide(context: WriteContext, location: LocatedNode) -> None:
            proposal, domain, subject = context.proposal, location.placement.domain, location.subject
            spec = node_pb2.NodeSpec()
            spec.MergeFrom(NODE_SPEC.read(proposal, domain, subject) or spec)
            inventory = INVENTORY.read(proposal, domain, subject) or INVENTORY.message()
            hardware = get_effective_hardware(spec, inventory)
            attestation = ATTESTATION.read(proposal, domain, subject)
            transition_request = TransitionRequest(
                transition,
                request.reason,
                request.expire_time.ToMilliseconds() if request.HasField("expire_time") else None,
                request.exit_condition,
                request.step,
                request.hardware if request.HasField("hardware") else None,
                context.principal,
                hardware if hardware.ByteSize() else None,
                verified_ms=verified_ms(attestation, proposal.wall_ms),
                overrides_attestation=request.override_attestation,
                report=ACTUAL_STATE.read(proposal, domain, subject),
            )
            current_state = LIFECYCLE.read(proposal, domain, subject)
            new_state = apply_transition(current_state, transition_request, proposal.wall_ms)
            if request.step == lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED:
                self._check_revoked(proposal, domain, subject)
            context.write(domain, subject, LIFECYCLE, new_state)
            if transition is LifecycleTrigger.START_EMERGENCY_DECOMMISSION:
                self._revoke(context, domain, subject, request.reason)
            if request.HasField("hardware"):
                spec.hardware.CopyFrom(request.hardware)
                check_node_spec(spec, "hardware")
                context.write(domain, subject, NODE_SPEC, spec)
                draft_key_release(context, domain, subject, "the node's hardware was replaced")
                draft_tpm_release(context, domain, subject, proposal.wall_ms)

        change = prepare_change(self._replica, request, caller, decide)
        # Both actions require domain-admin. Replacing hardware releases the agent key, like ResetAgentKey, and skipping
        # attestation is as sensitive as accepting new measurements.
        if request.override_attestation or transition is LifecycleTrigger.REPLACE_HARDWARE:
            option = "override_attestation" if request.override_attestation else "REPLACE_HARDWARE"
            action = f"{method_for_request(request)} with {option}"
            self._replica.authorizer.require(Role.DOMAIN_ADMIN, action, caller, change.domain)
        return await write_node(self._replica, change, caller)

    async def reset_agent_key(
        self, request: node_pb2.ResetAgentKeyRequest, caller: Caller
    ) -> node_pb2.ResetAgentKeyResponse:
        """Removes the key binding of a node's agent.

        Raises `InvalidWrite` without a reason, and `WrongState` if no key is pinned.
        """
        check_text(request.reason, "reason")
        if not request.reason:
            raise InvalidWrite("a reason is required to reset an agent key", field="reason")

        def decide(context: WriteContext, location: LocatedNode) -> None:
            if not draft_key_release(context, location.placement.domain, location.subject, request.reason):
                raise WrongState(
                    f"{location.subject} has no pinned agent key to reset; the next key that its agent "
                    "presents will be pinned",
                    subject=location.subject,
                )

        change = prepare_change(self._replica, request, caller, decide)
        return await write_node(self._replica, change, caller)

    def _revoke(self, context: WriteContext, domain: str, subject: str, reason: str) -> None:
        """Revokes a node's certificates in the same commit that isolates the node. Does nothing if they were issued
        outside this controller's subtree.
        """
        if self._replica.credentials is None:
            return
        key, spec = build_node_revocation(context.proposal, domain, subject, reason, context.proposal.wall_ms)
        if self._state.authority.is_within(key.domain, self._own_domain):
            # A revocation is valid even if the master-of-record has not confirmed the isolation yet.
            context._replace(unconfirmed=False).write(*key, spec)

    def _check_revoked(self, state_view: StateView, domain: str, subject: str) -> None:
        """Raises `WrongState` unless a node's certificates have been revoked since its decommissioning started.

        The check is skipped without TLS, because nodes then have no certificates.
        """
        if self._replica.credentials is None:
            return
        principal, _ = certificate_owner(state_view, domain, subject)
        start_s = decommission_start_ms(self._replica.histories.get_transitions(subject, LIFECYCLE)) // 1000
        for issuer in self._replica.state.authority.get_path(domain) or (domain,):
            entry = self._replica.revocations.get_active(issuer, identity_subject(principal))
            if entry is not None and (entry.issued_before_s or 0) >= start_s:
                return
        raise WrongState(
            f"the certificates of {subject} have not been revoked since its decommissioning started; "
            f'run: souverixctl pki revoke {principal} --domain {domain} --reason "decommissioned"',
            subject=subject,
        )
