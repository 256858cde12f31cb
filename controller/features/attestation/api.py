"""AttestationService: manages attestation policies and serves node attestation results.

`controller/nodelink/attestation.py` challenges nodes; `controller/fleet/attestation` evaluates their statements.
"""

import hashlib
from dataclasses import replace
from typing import Any, Final

from controller.auth.caller import Caller
from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.attestation.boot_rules import BOOT_LOG, BOOT_RULES
from controller.fleet.attestation.policy import (
    accept_measurements,
    find_forbidden_registers,
    get_effective_policy_spec,
    resolve_attestation_policy,
)
from controller.fleet.attestation.record import evaluate_integrity, get_installed_baseline, get_recorded_integrity
from controller.fleet.attestation.statement import REGISTER_PATTERN
from controller.fleet.enrollment.hardware import get_current_tpm_evidence
from controller.fleet.resource import SingletonKind
from controller.fleet.state_view import StateView, timestamp
from controller.fleet.twin.fields import parse_resource_id
from controller.nodelink.attestation_results import baseline_message
from controller.replica.node_rules import (
    get_current_freshness,
    require_node,
    require_node_in_domain,
    resolve_write_domain,
)
from controller.replica.writes import WriteContext
from controller.rpc.blobs import check_digest
from controller.rpc.resources import ResourceMethods
from controller.rpc.writes import write
from federation.errors import InvalidField, WrongState
from federation.events.aspects import ATTESTATION, ATTESTATION_BASELINE, ATTESTATION_POLICY, ATTESTATION_TRIGGER
from federation.events.identifiers import Key
from federation.limits.attestation import check_attestation_limits
from federation.limits.values import check_text
from souverix.v1 import attestation_pb2

#: Maximum number of allowed values per rule. This is several times the number of releases that a fleet runs at once.
MAX_ALLOWED_VALUES: Final = 64


class AttestationService(ResourceMethods[attestation_pb2.AttestationPolicy]):
    """Implements the attestation RPCs."""

    kind = SingletonKind(attestation_pb2.AttestationPolicy, "attestation-policy", ATTESTATION_POLICY)

    def check(self, spec: Any) -> None:
        """Validates an attestation policy spec. Raises `InvalidWrite`."""
        check_attestation_limits(spec)
        for index, rule in enumerate(spec.rules):
            _check_rule(rule, f"spec.rules[{index}]")
        for index, register in enumerate(spec.pinned_registers):
            check_register(register, f"spec.pinned_registers[{index}]")

    def fill_computed_fields(
        self, resource: attestation_pb2.AttestationPolicy, state_view: StateView, subject: str
    ) -> None:
        """Sets the domain's effective policy, which includes inherited rules."""
        resource.effective.CopyFrom(get_effective_policy_spec(state_view, resource.domain))

    async def attest_node(
        self, request: attestation_pb2.AttestNodeRequest, caller: Caller
    ) -> attestation_pb2.AttestNodeResponse:
        """Triggers a new attestation of a node."""
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        check_text(request.reason, "reason")
        domain = resolve_write_domain(self._state, subject, caller)

        def decide(context: WriteContext) -> None:
            require_node_in_domain(context.proposal, subject, domain)
            _write_trigger(context, domain, subject, request.reason)

        def fill_reply(state_view: StateView, reply: attestation_pb2.AttestNodeResponse) -> None:
            trigger = ATTESTATION_TRIGGER.require(state_view, domain, subject)
            reply.trigger_time.CopyFrom(trigger.time)

        return await write(self._replica, request, caller, domain, subject, decide, fill_reply)

    async def accept_measurements(
        self, request: attestation_pb2.AcceptMeasurementsRequest, caller: Caller
    ) -> attestation_pb2.AcceptMeasurementsResponse:
        """Accepts a node's current measurements as its new baseline.

        Raises `InvalidField` if no reason is given, and `WrongState` if the policy forbids a value.
        """
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        check_digest(request.measurements_digest, "measurements_digest")
        check_text(request.reason, "reason")
        if not request.reason.strip():
            raise InvalidField("reason", "is required; explain why the new measurements are expected")
        domain = resolve_write_domain(self._state, subject, caller)

        def decide(context: WriteContext) -> None:
            proposal = context.proposal
            require_node_in_domain(proposal, subject, domain)
            attestation = _require_attestation(proposal, domain, subject, request.measurements_digest)
            policy = resolve_attestation_policy(proposal, domain)
            registers = {measurement.register: measurement.value for measurement in attestation.registers}
            failed_registers = [finding.register for finding in attestation.findings if policy.boot_rules]
            boot_violations = [name for name in failed_registers if name in (*BOOT_RULES, BOOT_LOG)]
            if violations := boot_violations + find_forbidden_registers(registers, policy):
                raise WrongState(
                    f"cannot accept {', '.join(violations)} for {subject}: not measured, or not allowed "
                    "by the domain's attestation policy; see 'souverixctl describe "
                    f"attestation-policy {domain}'",
                    subject=subject,
                    registers=",".join(violations),
                )
            old_baseline = get_installed_baseline(proposal, domain, subject, proposal.wall_ms)
            baseline = accept_measurements(registers, attestation.public_key, policy, old_baseline)
            baseline = replace(baseline, boot_digest=attestation.tpm.boot.digest)
            if regression_ms := attestation.tpm.counter_regression.time.ToMilliseconds():
                baseline = replace(baseline, counter_regression_ms=regression_ms)
            message = baseline_message(baseline, proposal.wall_ms, request.reason)
            context.write(domain, subject, ATTESTATION_BASELINE, message)
            _write_trigger(context, domain, subject, "measurements were accepted")

        def fill_reply(state_view: StateView, reply: attestation_pb2.AcceptMeasurementsResponse) -> None:
            now_ms = get_current_freshness(self._replica).now_ms
            reply.attestation.CopyFrom(_attestation_message(state_view, subject, domain, now_ms))

        return await write(self._replica, request, caller, domain, subject, decide, fill_reply)

    async def get_attestation(
        self, request: attestation_pb2.GetAttestationRequest, caller: Caller
    ) -> attestation_pb2.GetAttestationResponse:
        """Returns the attestation state of a node."""
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        domain = require_node(self._state, subject).placement.domain
        now_ms = get_current_freshness(self._replica).now_ms
        return attestation_pb2.GetAttestationResponse(
            attestation=_attestation_message(self._state, subject, domain, now_ms)
        )


def _write_trigger(context: WriteContext, domain: str, subject: str, reason: str) -> None:
    """Writes an attestation trigger whose timestamp is strictly later than the previous trigger's."""
    now_ms = context.proposal.wall_ms
    previous_trigger = ATTESTATION_TRIGGER.read(context.proposal, domain, subject)
    if previous_trigger is not None:
        now_ms = max(now_ms, previous_trigger.time.ToMilliseconds() + 1)
    trigger = attestation_pb2.AttestationTrigger(time=timestamp(now_ms), reason=reason)
    context.write(domain, subject, ATTESTATION_TRIGGER, trigger)


def _require_attestation(
    state_view: StateView, domain: str, subject: str, digest: str
) -> attestation_pb2.NodeAttestation:
    """Returns a node's latest attestation. Raises `WrongState` if there is none or it does not match `digest`."""
    attestation: attestation_pb2.NodeAttestation | None = ATTESTATION.read(state_view, domain, subject)
    if attestation is None or not attestation.measurements_digest:
        raise WrongState(
            f"this controller has no measurements for {subject}; request them with 'souverixctl "
            f"create attestation {subject.partition('/')[2]} --wait'",
            subject=subject,
        )
    if attestation.measurements_digest != digest:
        raise WrongState(
            f"the measurements of {subject} have changed to {attestation.measurements_digest}; review "
            "them before accepting",
            subject=subject,
            measurements_digest=attestation.measurements_digest,
        )
    return attestation


def _attestation_message(state_view: StateView, subject: str, domain: str, now_ms: int) -> attestation_pb2.Attestation:
    reply = attestation_pb2.Attestation(
        name=subject, domain=domain, effective_policy=get_effective_policy_spec(state_view, domain)
    )
    stored_attestation = ATTESTATION.read(state_view, domain, subject)
    if stored_attestation is not None:
        reply.attestation.CopyFrom(stored_attestation)
        node = subject.partition("/")[2]
        binding = read_active_binding(state_view, domain, node)
        if binding and hashlib.sha256(binding.attestation_key).digest() == stored_attestation.public_key:
            reply.binding.CopyFrom(binding)
            reply.binding.evidence = get_current_tpm_evidence(state_view, domain, node, binding)
        state = evaluate_integrity(stored_attestation, now_ms)
        if state is not get_recorded_integrity(stored_attestation):
            reply.attestation.previous_state = stored_attestation.state
            reply.attestation.state = int(state)  # type: ignore[assignment]
            reply.attestation.transition_time.CopyFrom(stored_attestation.expire_time)
            reply.attestation.reason = "TOO_OLD"
    baseline = state_view.winner(Key(domain, subject, ATTESTATION_BASELINE))
    if baseline is not None:
        reply.baseline.CopyFrom(baseline.body())
        reply.baseline_writer = baseline.principal
    trigger = ATTESTATION_TRIGGER.read(state_view, domain, subject)
    if trigger is not None:
        reply.trigger.CopyFrom(trigger)
    return reply


def _check_rule(rule: attestation_pb2.RegisterRule, field: str) -> None:
    check_register(rule.register, f"{field}.register")
    if rule.register in BOOT_RULES:
        if rule.allowed:
            raise InvalidField(f"{field}.allowed", f"must be empty: {rule.register} is a boot rule")
    elif not 1 <= len(rule.allowed) <= MAX_ALLOWED_VALUES:
        raise InvalidField(f"{field}.allowed", f"must have 1 to {MAX_ALLOWED_VALUES} values")
    for index, value in enumerate(rule.allowed):
        check_digest(value, f"{field}.allowed[{index}]")


def check_register(register: str, field: str) -> None:
    """Validates a register name. Raises `InvalidField`."""
    if not REGISTER_PATTERN.fullmatch(register):
        raise InvalidField(
            field,
            f"{register[:80]!r} is not a valid register name; expected a name such as agent.program "
            "(see docs/security/hardware.md)",
        )
