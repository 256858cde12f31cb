"""AttestationService: attestation policies, and the results for nodes.

`controller/nodelink/attestation.py` challenges nodes; `controller/fleet/attestation` evaluates their statements.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any, Final

from google.protobuf.duration_pb2 import Duration

from controller.auth.caller import Caller
from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.attestation.boot_rules import BOOT_LOG, BOOT_RULES
from controller.fleet.attestation.policy import (
    accept_measurements,
    effective_policy_spec,
    find_forbidden_registers,
    resolve_attestation_policy,
)
from controller.fleet.attestation.record import installed_baseline, integrity_at, recorded_integrity
from controller.fleet.attestation.statement import MAX_REGISTERS, REGISTER_PATTERN
from controller.fleet.enrollment.hardware import current_tpm_evidence
from controller.fleet.facts import Facts, timestamp
from controller.fleet.resource import SingletonKind
from controller.fleet.twin.fields import check_size, check_text, parse_resource_id
from controller.nodelink.attestation_results import baseline_message
from controller.replica.node_rules import (
    current_freshness,
    require_node,
    require_node_in_domain,
    resolve_write_domain,
)
from controller.replica.writes import WriteContext
from controller.rpc.blobs import check_digest
from controller.rpc.resources import ResourceMethods
from controller.rpc.writes import write
from federation.errors import InvalidField, WrongState
from federation.events.aspects import (
    ATTESTATION,
    ATTESTATION_BASELINE,
    ATTESTATION_POLICY,
    ATTESTATION_TRIGGER,
)
from federation.events.identifiers import Key
from souverix.v1 import attestation_pb2

#: Maximum number of rules in a policy, and of values in a rule. Several times the kernels and releases in
#: use at one time.
MAX_RULES: Final = 64
MAX_ALLOWED: Final = 64

#: More frequent challenges give no new information, but cost every node a measurement.
MIN_INTERVAL_MS: Final = 10_000
MAX_INTERVAL_MS: Final = 30 * 86_400_000
MAX_AGE_MS: Final = 90 * 86_400_000


class AttestationService(ResourceMethods[attestation_pb2.AttestationPolicy]):
    """The service of one replica."""

    kind = SingletonKind(
        attestation_pb2.AttestationPolicy, "attestation-policy", ATTESTATION_POLICY
    )

    def check(self, spec: Any) -> None:
        """Checks a spec. Raises `InvalidWrite`."""
        check_size(spec, "spec")
        if len(spec.rules) > MAX_RULES:
            raise InvalidField("spec.rules", f"holds more than {MAX_RULES} rules")
        for number, rule in enumerate(spec.rules):
            _check_rule(rule, f"spec.rules[{number}]")
        if len(spec.pinned_registers) > MAX_REGISTERS:
            raise InvalidField("spec.pinned_registers", f"holds more than {MAX_REGISTERS}")
        for number, register in enumerate(spec.pinned_registers):
            check_register(register, f"spec.pinned_registers[{number}]")
        _check_times(spec)

    def complete(
        self, resource: attestation_pb2.AttestationPolicy, facts: Facts, subject: str
    ) -> None:
        """Adds what is in force in the domain."""
        resource.effective.CopyFrom(effective_policy_spec(facts, resource.domain))

    async def attest_node(
        self, request: attestation_pb2.AttestNodeRequest, caller: Caller
    ) -> attestation_pb2.AttestNodeResponse:
        """Demands a new statement from a node."""
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        check_text(request.reason, "reason")
        domain = resolve_write_domain(self._state, subject, caller)

        def decide(context: WriteContext) -> None:
            require_node_in_domain(context.proposal, subject, domain)
            _demand(context, domain, subject, request.reason)

        def show(facts: Facts, reply: attestation_pb2.AttestNodeResponse) -> None:
            demand = ATTESTATION_TRIGGER.require(facts, domain, subject)
            reply.trigger_time.CopyFrom(demand.time)

        return await write(self._replica, request, caller, domain, subject, decide, show)

    async def accept_measurements(
        self, request: attestation_pb2.AcceptMeasurementsRequest, caller: Caller
    ) -> attestation_pb2.AcceptMeasurementsResponse:
        """Accepts a node's current measurements as the expected ones.

        Raises `InvalidField` without a reason, and `WrongState` if the policy forbids a value.
        """
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        check_digest(request.measurements_digest, "measurements_digest")
        check_text(request.reason, "reason")
        if not request.reason.strip():
            raise InvalidField("reason", "is required: why is it in order?")
        domain = resolve_write_domain(self._state, subject, caller)

        def decide(context: WriteContext) -> None:
            proposal = context.proposal
            require_node_in_domain(proposal, subject, domain)
            attestation = _acceptable(proposal, domain, subject, request.measurements_digest)
            expected = resolve_attestation_policy(proposal, domain)
            registers = {each.register: each.value for each in attestation.registers}
            found = [each.register for each in attestation.findings if expected.boot_rules]
            of_boot = [name for name in found if name in (*BOOT_RULES, BOOT_LOG)]
            if broken := of_boot + find_forbidden_registers(registers, expected):
                raise WrongState(
                    f"{subject}: {', '.join(broken)} cannot be accepted, for a rule of the domain's policy does not "
                    f"allow it, or it was not measured; see 'souverixctl describe attestation-policy {domain}'",
                    subject=subject,
                    registers=",".join(broken),
                )
            before = installed_baseline(proposal, domain, subject, proposal.wall_ms)
            baseline = accept_measurements(registers, attestation.public_key, expected, before)
            baseline = replace(baseline, boot_digest=attestation.tpm.boot.digest)
            if step_back_ms := attestation.tpm.counter_regression.time.ToMilliseconds():
                baseline = replace(baseline, step_back_ms=step_back_ms)
            message = baseline_message(baseline, proposal.wall_ms, request.reason)
            context.write(domain, subject, ATTESTATION_BASELINE, message)
            _demand(context, domain, subject, "measurements were accepted")

        def show(facts: Facts, reply: attestation_pb2.AcceptMeasurementsResponse) -> None:
            now_ms = current_freshness(self._replica).now_ms
            reply.attestation.CopyFrom(_attestation(facts, subject, domain, now_ms))

        return await write(self._replica, request, caller, domain, subject, decide, show)

    async def get_attestation(
        self, request: attestation_pb2.GetAttestationRequest, caller: Caller
    ) -> attestation_pb2.GetAttestationResponse:
        """Returns the attestation state of a node."""
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        domain = require_node(self._state, subject).home.domain
        now_ms = current_freshness(self._replica).now_ms
        return attestation_pb2.GetAttestationResponse(
            attestation=_attestation(self._state, subject, domain, now_ms)
        )


def _demand(context: WriteContext, domain: str, subject: str, reason: str) -> None:
    """Writes a demand for a statement. Two demands never have the same time."""
    now_ms = context.proposal.wall_ms
    earlier = ATTESTATION_TRIGGER.read(context.proposal, domain, subject)
    if earlier is not None:
        now_ms = max(now_ms, earlier.time.ToMilliseconds() + 1)
    demand = attestation_pb2.AttestationTrigger(time=timestamp(now_ms), reason=reason)
    context.write(domain, subject, ATTESTATION_TRIGGER, demand)


def _acceptable(
    facts: Facts, domain: str, subject: str, digest: str
) -> attestation_pb2.NodeAttestation:
    """Returns the attestation to accept. Raises `WrongState` if there is none, or the last one has another digest."""
    recorded: attestation_pb2.NodeAttestation | None = ATTESTATION.read(facts, domain, subject)
    if recorded is None or not recorded.measurements_digest:
        raise WrongState(
            f"no statement of {subject} is known here; demand one with 'souverixctl create attestation "
            f"{subject.partition('/')[2]} --wait'",
            subject=subject,
        )
    if recorded.measurements_digest != digest:
        raise WrongState(
            f"{subject} has measured something else since: {recorded.measurements_digest}; look at it, then decide",
            subject=subject,
            measurements_digest=recorded.measurements_digest,
        )
    return recorded


def _attestation(
    facts: Facts, subject: str, domain: str, now_ms: int
) -> attestation_pb2.Attestation:
    reply = attestation_pb2.Attestation(
        name=subject, domain=domain, effective_policy=effective_policy_spec(facts, domain)
    )
    recorded = ATTESTATION.read(facts, domain, subject)
    if recorded is not None:
        reply.attestation.CopyFrom(recorded)
        node = subject.partition("/")[2]
        binding = read_active_binding(facts, domain, node)
        if binding and hashlib.sha256(binding.attestation_key).digest() == recorded.public_key:
            reply.binding.CopyFrom(binding)
            reply.binding.evidence = current_tpm_evidence(facts, domain, node, binding)
        state = integrity_at(recorded, now_ms)
        if state is not recorded_integrity(recorded):
            reply.attestation.previous_state = recorded.state
            reply.attestation.state = int(state)  # type: ignore[assignment]
            reply.attestation.transition_time.CopyFrom(recorded.expire_time)
            reply.attestation.reason = "TOO_OLD"
    baseline = facts.winner(Key(domain, subject, ATTESTATION_BASELINE))
    if baseline is not None:
        reply.baseline.CopyFrom(baseline.body())
        reply.baseline_writer = baseline.principal
    demand = ATTESTATION_TRIGGER.read(facts, domain, subject)
    if demand is not None:
        reply.trigger.CopyFrom(demand)
    return reply


def _check_rule(rule: attestation_pb2.RegisterRule, field: str) -> None:
    check_register(rule.register, f"{field}.register")
    if rule.register in BOOT_RULES:
        if rule.allowed:
            raise InvalidField(f"{field}.allowed", f"must be empty: {rule.register} is a boot rule")
    elif not 1 <= len(rule.allowed) <= MAX_ALLOWED:
        raise InvalidField(f"{field}.allowed", f"names 1 to {MAX_ALLOWED} values")
    for number, value in enumerate(rule.allowed):
        check_digest(value, f"{field}.allowed[{number}]")


def check_register(register: str, field: str) -> None:
    """Checks the name of a register. Raises `InvalidField`."""
    if not REGISTER_PATTERN.fullmatch(register):
        raise InvalidField(
            field,
            f"{register[:80]!r} is no name of a register, such as agent.program (docs/security/hardware.md)",
        )


def _check_times(spec: attestation_pb2.AttestationPolicySpec) -> None:
    interval_ms = _milliseconds(spec.interval) if spec.HasField("interval") else None
    if interval_ms is not None and not MIN_INTERVAL_MS <= interval_ms <= MAX_INTERVAL_MS:
        raise InvalidField("spec.interval", "is 10 s to 30 days")
    if not spec.HasField("max_age"):
        return
    max_age_ms = _milliseconds(spec.max_age)
    min_age_ms = 2 * (interval_ms or MIN_INTERVAL_MS)
    if not min_age_ms <= max_age_ms <= MAX_AGE_MS:
        raise InvalidField(
            "spec.max_age",
            f"is {min_age_ms // 1000} s (twice the interval) to 90 days: what is renewed less often runs "
            "out between two challenges",
        )


def _milliseconds(span: Duration) -> int:
    return span.seconds * 1000 + span.nanos // 1_000_000
