"""Attestation: what nodes prove about their software and host, and what is expected of them.

The controller verifies the statements.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from souverix.cli import options, verbs
from souverix.cli.editing import add_edit
from souverix.cli.output.times import parse_duration, seconds_of
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, age, columns_of, present, present_write, show_table, word
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError, WaitedTooLong
from souverix.formatting import enum_field_name
from souverix.settings.options import option
from souverix.v1 import attestation_pb2, supply_chain_pb2

#: Interval at which the verdict is read while waiting.
POLL_INTERVAL_S = 0.5

#: The registers that agents measure (docs/how-to/attest-nodes.md).
REGISTERS = (
    "agent.program", "agent.runtime", "boot.id", "configuration", "files", "firmware", "kernel", "kernel.cmdline",
    "os.release", "packages",
)  # fmt: skip

FINDINGS = {"REGISTER": "register", "WRONG": "reason", **columns_of("measured", "expected")}


def _changes(update: attestation_pb2.PlannedUpdate) -> str:
    """Returns what an update changes, such as "/opt/gateway/gateway, configuration"."""
    files = [each.name for each in update.measurements.files]
    return ", ".join([*files, *(each.register for each in update.measurements.registers)])


UPDATES: Columns = {
    "UPDATE TO": lambda update: (
        f"{update.component} {update.version or update.config_hash}".strip()
    ),
    **columns_of("artifact"),
    "SENT": "send_time",
    "ACCEPTED": "accept_time",
    "CHANGES": _changes,
}


@verbs.describe.command("attestation")
@options.node_argument
def show(session: Session, name: str) -> None:
    """Show the attestation of a node. It has a verdict with its age, the measured and expected values, and errors.

    \b
    souverixctl describe attestation a1-gw-1
    """
    reply = _read(session, name)
    present(session, reply, lambda: _show(session, reply.attestation))


@verbs.create.command("attestation")
@options.node_argument
@options.reason_option
@option("--wait", "Wait for the verdict. Exit code 1 unless it is VERIFIED.")
@options.wait_timeout_option("60s")  # a challenge is valid for half a minute
@options.write_options
def attest(session: Session, name: str, wait: bool, **given: Any) -> None:
    """Request a new statement from a node now. If it is not connected, it receives the challenge when it connects.

    \b
    souverixctl create attestation a1-gw-1 --wait --reason "after the update"
    """
    reply = send(session, attestation_pb2.AttestNodeRequest(name=name), given)
    if wait and not given["validate_only"]:
        timeout_s = seconds_of(given["wait_timeout"])
        _wait(session, name, reply.trigger_time.ToNanoseconds(), timeout_s)
    else:
        present_write(
            session, reply, f"requested a new statement from node {options.short_name(name)}"
        )


@verbs.set_.command("baseline")
@options.node_argument
@option(
    "--digest DIGEST",
    "Digest of the measurements that you have checked, as `describe attestation` displays it. Default: the last ones.",
)
@option("--reason TEXT", "Why they are correct.", required=True)
@options.write_options
def accept(session: Session, name: str, digest: str | None, **given: Any) -> None:
    """Accept the measurements of a node. They and the key of its attester are the expected values from now on.

    The node must attest again immediately, and this new statement decides. Values that a rule forbids cannot be
    accepted: change the policy instead. It also accepts that the node's TPM was restored from a snapshot.

    \b
    souverixctl set baseline a1-gw-1 --reason "release 2.1.3"
    """
    id = options.short_name(name)
    measured = digest or _read(session, name).attestation.attestation.measurements_digest
    if not measured:
        raise BadInput(
            f"the controller knows no statement of node {id}",
            f"request one with `souverixctl create attestation {id} --wait`",
        )
    request = attestation_pb2.AcceptMeasurementsRequest(name=name, measurements_digest=measured)
    reply = send(session, request, given)
    present_write(session, reply, f"measurements {measured} of node {id} accepted")


POLICIES = Resource(
    message=attestation_pb2.AttestationPolicy,
    noun="attestation policy",
    plural="attestation policies",
    names="domains/*/attestation-policy",
    metavar="DOMAIN",
    example="edge-zone-a1",
)
POLICIES.add_describe(
    "It pins registers (the first value is trusted, and then expected) or lists allowed values. Nodes receive a"
    " challenge when they connect, at a regular interval, and on request."
)
add_edit(POLICIES)


@verbs.set_.command("attestation-policy")
@POLICIES.argument
@option(
    "--pin REGISTER",
    "Trust the first value of this register on each node, and expect it from then on. Repeatable.",
    "pinned_registers",
    multiple=True,
)
@option(
    "--allow REGISTER=DIGEST",
    "Allow this value for a register. Only the allowed values are accepted. Repeatable.",
    "allowed",
    multiple=True,
)
@option(
    "--secure-boot",
    "The TPM of each node must prove that secure boot is on. Nodes without one fail.",
)
@option(
    "--released-kernel",
    "As --secure-boot, and verified artifacts of this domain or above must state the kernel and the boot loaders.",
)
@option("--interval DURATION", "How often nodes must attest, such as 1h.", type=parse_duration)
@option("--max-age DURATION", "How long a verification is valid, such as 3h.", type=parse_duration)
@option(
    "--on-failure",
    "What happens after a failure. Default: attention.",
    type=options.EnumChoice(attestation_pb2.FailureAction),
)
@option("--empty-policy", "Declare that the domain expects nothing.")
@options.change_options
def set_policy(
    session: Session,
    name: str,
    allowed: tuple[str, ...],
    empty_policy: bool,
    secure_boot: bool,
    released_kernel: bool,
    **given: Any,
) -> None:
    """Replace the attestation policy of a domain. Domains below can expect more, but not less.

    \b
    Registers of an agent on Linux: agent.program, agent.runtime, boot.id, configuration, files (those named with
    --measure), firmware, kernel, kernel.cmdline, os.release, packages

    \b
    souverixctl set attestation-policy region-a --pin agent.program --pin files --on-failure quarantine
    souverixctl set attestation-policy region-a --allow kernel=sha256:… --interval 15m --max-age 1h
    souverixctl set attestation-policy region-a --secure-boot --released-kernel
    """
    if bool(given["pinned_registers"] or allowed or secure_boot or released_kernel) == empty_policy:
        raise BadInput(
            "give either registers or --empty-policy",
            "name registers with --pin or --allow, or give --secure-boot or --released-kernel",
        )
    request = attestation_pb2.UpdateAttestationPolicyRequest()
    request.policy.name, request.policy.etag = name, given["etag"] or ""
    request.update_mask.paths.append("spec")
    fill(request.policy.spec, given)
    rules: dict[str, list[str]] = {}
    for text in allowed:
        register, equals, digest = text.partition("=")
        if not equals:
            raise BadInput(f"{text!r} is not REGISTER=DIGEST", "write it like kernel=sha256:…")
        rules.setdefault(register, []).append(digest)
    for register in (*given["pinned_registers"], *rules):
        if register not in REGISTERS:
            raise BadInput(
                f"agents do not measure a register {register!r}",
                f"name one of {', '.join(REGISTERS)}",
            )
    for register, digests in rules.items():
        request.policy.spec.rules.add(register=register, allowed=digests)
    for rule, is_set in (("tpm.secure-boot", secure_boot), ("tpm.kernel", released_kernel)):
        if is_set:
            request.policy.spec.rules.add(register=rule)
    reply = send(session, request, given)
    present_write(session, reply, f"attestation policy of {options.short_name(name)} set")


def _read(session: Session, name: str) -> attestation_pb2.GetAttestationResponse:
    return session.connection.call(attestation_pb2.GetAttestationRequest(name=name))


def _wait(session: Session, name: str, requested_ns: int, timeout_s: float) -> None:
    """Waits until the node has answered the request, and shows the verdict. Raises ClientError."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        reply = _read(session, name)
        entry = reply.attestation.attestation
        if entry.HasField("trigger_time") and entry.trigger_time.ToNanoseconds() >= requested_ns:
            break
        if time.monotonic() >= deadline_s:
            id = options.short_name(name)
            raise WaitedTooLong(
                f"node {id} has not answered within {timeout_s:g} s",
                f"the request stays valid; `souverixctl describe attestation {id}` shows the result later",
            )
        time.sleep(POLL_INTERVAL_S)
    present(session, reply, lambda: _show(session, reply.attestation))
    if entry.reason == "EMPTY_POLICY":
        raise ClientError(
            f"node {options.short_name(name)} is UNKNOWN: nothing says what is expected of it",
            "declare that with `souverixctl set attestation-policy`",
        )
    if entry.state != supply_chain_pb2.INTEGRITY_STATE_VERIFIED:
        raise ClientError(
            f"node {options.short_name(name)} is {enum_field_name(entry, 'state')}",
            "docs/how-to/attest-the-boot.md has the next step for each finding"
            if any(each.message for each in entry.findings)
            else "correct the cause and let the node attest again, or accept the values with "
            "`souverixctl set baseline`",
        )


def _proved(attestation: attestation_pb2.Attestation) -> Iterator[str]:
    """Yields the lines about what a TPM has proved."""
    if not attestation.attestation.HasField("tpm"):
        yield "Proved by a TPM: nothing. The statement is signed with a key in a file."
        return
    tpm, boot = attestation.attestation.tpm, attestation.attestation.tpm.boot
    if not attestation.HasField("binding"):
        yield "Said by a TPM, with a key that this controller does not know as the node's present one:"
    elif attestation.binding.evidence:
        yield "Proved by the node's TPM:"
    else:
        yield "Proved by the node's TPM, which could be a simulator (no list, manufacturer or person confirms it):"
    yield f"  boots          {tpm.counters.reset_count}"
    if tpm.HasField("counter_regression"):
        yield f"  counters       stepped back {age(tpm.counter_regression, 'time')} ago: a clone, or a snapshot"
    yield f"  boot log       {enum_field_name(boot, 'log_state')}: {boot.message}"
    secure_boot = enum_field_name(boot, "secure_boot").lower() if boot.secure_boot else "unknown"
    yield f"  secure boot    {secure_boot}"
    for number, digest in enumerate(boot.programs, 1):
        yield f"  EFI program {number:<2} {digest}"
    if tpm.kernel_artifact:
        yield f"  kernel         as stated by {tpm.kernel_artifact}"


def _show(session: Session, attestation: attestation_pb2.Attestation) -> None:
    output, entry = session.output, attestation.attestation
    if not attestation.HasField("attestation"):
        output.line("the controller knows no attestation of this node")
        return
    verified = "never verified"
    if entry.HasField("last_verified_time"):
        verified = f"verified {age(entry, 'last_verified_time')} ago"
    since = f"since {age(entry, 'transition_time')}"
    output.line(word(entry, "state"), entry.reason, since, verified)
    if entry.measurements_digest:
        output.line(f"measurements {entry.measurements_digest}")
    for finding in entry.findings:
        if finding.message:
            output.line(f"{finding.register}: {finding.message}")
    if of_registers := [each for each in entry.findings if not each.message]:
        show_table(session, FINDINGS, of_registers)
        parts = [
            [each.register, part.name, part.digest]
            for each in entry.findings
            for part in each.parts
        ]
        empty_note = "the parts of the registers were not measured"
        output.table(("REGISTER", "PART", "DIGEST"), parts, empty_note)
    if entry.measurements_digest:
        for line in _proved(attestation):
            output.line(line)
        output.line("Said by the node's software, which root on the node can change:")
    pinned = {each.register: each.value for each in attestation.baseline.registers}
    registers: Columns = {
        "REGISTER": "register",
        "MEASURED": "value",
        "PINNED": lambda register: pinned.get(register.register, ""),
    }
    show_table(session, registers, entry.registers, "nothing was measured")
    if attestation.baseline.updates:
        show_table(session, UPDATES, attestation.baseline.updates)
