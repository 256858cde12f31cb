"""Commands that show and request node attestations, and that manage baselines and attestation policies.

Nodes sign measurements of their software and host, and the controller verifies them.
"""

import time
from collections.abc import Iterator
from typing import Any

from souverix.cli import options, verbs
from souverix.cli.editing import add_edit
from souverix.cli.output.times import duration_seconds, parse_duration
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, age, build_field_columns, enum_cell, present, present_write, show_table
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError, WaitedTooLong
from souverix.formatting import enum_field_name
from souverix.settings.options import option
from souverix.v1 import attestation_pb2, supply_chain_pb2

#: The polling interval for --wait.
POLL_INTERVAL_S = 0.5

#: The registers that agents measure (docs/security/hardware.md).
REGISTERS = (
    "agent.program", "agent.runtime", "boot.id", "configuration", "files", "firmware", "kernel", "kernel.cmdline",
    "os.release", "packages",
)  # fmt: skip

FINDING_COLUMNS = {"REGISTER": "register", "PROBLEM": "reason", **build_field_columns("measured", "expected")}


def _format_changes(update: attestation_pb2.PlannedUpdate) -> str:
    """Formats the files and registers that an update changes, such as "/opt/gateway/gateway, configuration"."""
    files = [file.name for file in update.measurements.files]
    return ", ".join([*files, *(entry.register for entry in update.measurements.registers)])


UPDATE_COLUMNS: Columns = {
    "UPDATE TO": lambda update: f"{update.component} {update.version or update.config_hash}".strip(),
    **build_field_columns("artifact"),
    "SENT": "send_time",
    "ACCEPTED": "accept_time",
    "CHANGES": _format_changes,
}


@verbs.describe.command("attestation")
@options.node_argument
def describe_attestation(session: Session, name: str) -> None:
    """Show a node's attestation result, its measured and expected values, and any mismatches.

    \b
    souverixctl describe attestation a1-gw-1
    """
    reply = _fetch_attestation(session, name)
    present(session, reply, lambda: _show_attestation(session, reply.attestation))


@verbs.create.command("attestation")
@options.node_argument
@options.reason_option
@option("--wait", "Wait for the result. Exits with code 1 unless the node is VERIFIED.")
@options.wait_timeout_option("60s")  # A challenge is valid for 30 seconds.
@options.write_options
def attest(session: Session, name: str, wait: bool, **option_values: Any) -> None:
    """Ask a node to attest now. An offline node receives the challenge when it reconnects.

    \b
    souverixctl create attestation a1-gw-1 --wait --reason "after the update"
    """
    reply = send(session, attestation_pb2.AttestNodeRequest(name=name), option_values)
    if wait and not option_values["validate_only"]:
        timeout_s = duration_seconds(option_values["wait_timeout"])
        _wait_for_attestation(session, name, reply.trigger_time.ToNanoseconds(), timeout_s)
    else:
        present_write(session, reply, f"requested a new attestation from node {options.short_name(name)}")


@verbs.set_.command("baseline")
@options.node_argument
@option(
    "--digest DIGEST",
    "Digest of the measurements that you reviewed, as shown by `describe attestation`. Default: the "
    "latest measurements.",
)
@option("--reason TEXT", "Reason for accepting the measurements.", required=True)
@options.write_options
def set_baseline(session: Session, name: str, digest: str | None, **option_values: Any) -> None:
    """Accept a node's measurements and attestation key as its new baseline.

    The node is immediately asked to attest again, and the new attestation determines its state. To accept a value that
    a policy rule forbids, change the policy instead. This command also accepts a TPM that was restored from a snapshot.

    \b
    souverixctl set baseline a1-gw-1 --reason "release 2.1.3"
    """
    node_id = options.short_name(name)
    measurements_digest = digest or _fetch_attestation(session, name).attestation.attestation.measurements_digest
    if not measurements_digest:
        raise BadInput(
            f"no attestation recorded for node {node_id}",
            f"request an attestation with `souverixctl create attestation {node_id} --wait`",
        )
    request = attestation_pb2.AcceptMeasurementsRequest(name=name, measurements_digest=measurements_digest)
    reply = send(session, request, option_values)
    present_write(session, reply, f"measurements {measurements_digest} of node {node_id} accepted")


POLICIES = Resource(
    message=attestation_pb2.AttestationPolicy,
    noun="attestation policy",
    plural="attestation policies",
    names="domains/*/attestation-policy",
    metavar="DOMAIN",
    example="edge-zone-a1",
)
POLICIES.add_describe(
    "An attestation policy either pins a register (trust on first use) or lists its allowed values. "
    "Nodes are challenged when they connect, at a regular interval, and on request."
)
add_edit(POLICIES)


@verbs.set_.command("attestation-policy")
@POLICIES.argument
@option(
    "--pin REGISTER",
    "Pin this measurement register to the first value that each node reports (trust on first use). Repeatable.",
    "pinned_registers",
    multiple=True,
)
@option(
    "--allow REGISTER=DIGEST",
    "Allow this value for a measurement register. All other values are rejected. Repeatable.",
    "allowed",
    multiple=True,
)
@option("--secure-boot", "Require each node's TPM to prove that Secure Boot is enabled. Nodes without a TPM fail.")
@option(
    "--released-kernel",
    "Require Secure Boot, and require the kernel and boot loaders to be declared by verified "
    "artifacts in this domain or its ancestors.",
)
@option("--interval DURATION", "How often nodes must attest, such as 1h.", type=parse_duration)
@option("--max-age DURATION", "How long a successful attestation remains valid, such as 3h.", type=parse_duration)
@option(
    "--on-failure",
    "Action to take when attestation fails. Default: the current action, initially attention.",
    type=options.EnumChoice(attestation_pb2.FailureAction),
)
@option("--empty-policy", "Set a policy with no requirements.")
@options.change_options
def set_policy(
    session: Session,
    name: str,
    allowed: tuple[str, ...],
    empty_policy: bool,
    secure_boot: bool,
    released_kernel: bool,
    **option_values: Any,
) -> None:
    """Replace a domain's attestation policy. Subdomains can add requirements, but cannot relax them.

    \b
    Registers measured by the Linux agent: agent.program, agent.runtime, boot.id, configuration,
    files (as listed with --measure), firmware, kernel, kernel.cmdline, os.release, packages

    \b
    souverixctl set attestation-policy region-a --pin agent.program --pin files --on-failure quarantine
    souverixctl set attestation-policy region-a --allow kernel=sha256:… --interval 15m --max-age 1h
    souverixctl set attestation-policy region-a --secure-boot --released-kernel
    """
    if bool(option_values["pinned_registers"] or allowed or secure_boot or released_kernel) == empty_policy:
        raise BadInput(
            "specify either at least one requirement or --empty-policy, but not both",
            "add requirements with --pin, --allow, --secure-boot or --released-kernel",
        )
    request = attestation_pb2.UpdateAttestationPolicyRequest()
    request.policy.name, request.policy.etag = name, option_values["etag"] or ""
    if empty_policy or option_values["on_failure"]:
        request.update_mask.paths.append("spec")
    else:  # Omitting --on-failure must not end the quarantine of failing nodes.
        fields = request.policy.spec.DESCRIPTOR.fields
        request.update_mask.paths.extend(f"spec.{field.name}" for field in fields if field.name != "on_failure")
    apply_options(request.policy.spec, option_values)
    rules: dict[str, list[str]] = {}
    for text in allowed:
        register, equals, digest = text.partition("=")
        if not equals:
            raise BadInput(f"invalid --allow {text!r}: expected REGISTER=DIGEST", "use a value such as kernel=sha256:…")
        rules.setdefault(register, []).append(digest)
    for register in (*option_values["pinned_registers"], *rules):
        if register not in REGISTERS:
            raise BadInput(f"unknown register {register!r}", f"use one of: {', '.join(REGISTERS)}")
    for register, digests in rules.items():
        request.policy.spec.rules.add(register=register, allowed=digests)
    for rule, is_set in (("tpm.secure-boot", secure_boot), ("tpm.kernel", released_kernel)):
        if is_set:
            request.policy.spec.rules.add(register=rule)
    if not empty_policy:
        POLICIES.check_blind_update(session, request.policy, request.update_mask.paths)
    reply = send(session, request, option_values)
    present_write(session, reply, f"attestation policy of {options.short_name(name)} set")


def _fetch_attestation(session: Session, name: str) -> attestation_pb2.GetAttestationResponse:
    return session.connection.call(attestation_pb2.GetAttestationRequest(name=name))


def _wait_for_attestation(session: Session, name: str, requested_ns: int, timeout_s: float) -> None:
    """Waits for the attestation requested at `requested_ns` and prints it. Raises ClientError unless it is VERIFIED."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        reply = _fetch_attestation(session, name)
        entry = reply.attestation.attestation
        if entry.HasField("trigger_time") and entry.trigger_time.ToNanoseconds() >= requested_ns:
            break
        if time.monotonic() >= deadline_s:
            node_id = options.short_name(name)
            raise WaitedTooLong(
                f"node {node_id} did not attest within {timeout_s:g} s",
                "the request is still pending; check the result later with `souverixctl describe "
                f"attestation {node_id}`",
            )
        time.sleep(POLL_INTERVAL_S)
    present(session, reply, lambda: _show_attestation(session, reply.attestation))
    if entry.reason == "EMPTY_POLICY":
        raise ClientError(
            f"node {options.short_name(name)} is UNKNOWN: no attestation policy defines its expected measurements",
            "define a policy with `souverixctl set attestation-policy`",
        )
    if entry.state != supply_chain_pb2.INTEGRITY_STATE_VERIFIED:
        raise ClientError(
            f"node {options.short_name(name)} is {enum_field_name(entry, 'state')}",
            "see docs/security/hardware.md for how to resolve each finding"
            if any(finding.message for finding in entry.findings)
            else (
                "fix the mismatch and request a new attestation, or accept the measured values with "
                "`souverixctl set baseline`"
            ),
        )


def _format_tpm_evidence(attestation: attestation_pb2.Attestation) -> Iterator[str]:
    """Yields the lines that describe an attestation's TPM evidence."""
    if not attestation.attestation.HasField("tpm"):
        yield "No TPM evidence. The attestation is signed with a file-based key."
        return
    tpm, boot = attestation.attestation.tpm, attestation.attestation.tpm.boot
    if not attestation.HasField("binding"):
        yield "Reported by a TPM whose key this controller does not recognize as the node's current key:"
    elif attestation.binding.evidence:
        yield "Attested by the node's TPM:"
    else:
        yield (
            "Attested by the node's TPM, which could be a simulator (not confirmed by an endorsement key "
            "list, a manufacturer certificate or a user):"
        )
    yield f"  boots          {tpm.counters.reset_count}"
    if tpm.HasField("counter_regression"):
        yield (
            f"  counters       regressed {age(tpm.counter_regression, 'time')} ago: the TPM was cloned or "
            "restored from a snapshot"
        )
    yield f"  boot log       {enum_field_name(boot, 'log_state')}: {boot.message}"
    secure_boot = enum_field_name(boot, "secure_boot").lower() if boot.secure_boot else "unknown"
    yield f"  secure boot    {secure_boot}"
    for program_number, digest in enumerate(boot.programs, 1):
        yield f"  EFI program {program_number:<2} {digest}"
        if path := boot.unverified_paths.get(digest):
            yield f"                 unverified path: {path}"
    if tpm.kernel_artifact:
        yield f"  kernel         declared by {tpm.kernel_artifact}"


def _show_attestation(session: Session, attestation: attestation_pb2.Attestation) -> None:
    output, entry = session.output, attestation.attestation
    if not attestation.HasField("attestation"):
        output.line("no attestation recorded for this node")
        return
    verified_text = "never verified"
    if entry.HasField("last_verified_time"):
        verified_text = f"verified {age(entry, 'last_verified_time')} ago"
    state_age = f"for {age(entry, 'transition_time')}"
    output.line(enum_cell(entry, "state"), entry.reason, state_age, verified_text)
    if entry.tpm.uncovered_parts:
        output.line(f"not covered by boot attestation: {', '.join(entry.tpm.uncovered_parts)}")
    if entry.measurements_digest:
        output.line(f"measurements {entry.measurements_digest}")
    for finding in entry.findings:
        if finding.message:
            output.line(f"{finding.register}: {finding.message}")
    if register_findings := [finding for finding in entry.findings if not finding.message]:
        show_table(session, FINDING_COLUMNS, register_findings)
        parts = [[finding.register, part.name, part.digest] for finding in entry.findings for part in finding.parts]
        empty_note = "no detailed measurements are available for these registers"
        output.table(("REGISTER", "PART", "DIGEST"), parts, empty_note)
    if entry.measurements_digest:
        for line in _format_tpm_evidence(attestation):
            output.line(line)
        output.line("Self-reported by the node's software (can be forged with root access to the node):")
    baseline_values = {pin.register: pin.value for pin in attestation.baseline.registers}
    registers: Columns = {
        "REGISTER": "register",
        "MEASURED": "value",
        "PINNED": lambda register: baseline_values.get(register.register, ""),
    }
    show_table(session, registers, entry.registers, "no measurements")
    if attestation.baseline.updates:
        show_table(session, UPDATE_COLUMNS, attestation.baseline.updates)
