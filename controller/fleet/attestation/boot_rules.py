"""Boot rules: attestation policy rules that only a TPM quote can satisfy.

A boot rule is encoded as a register rule with no allowed values, so a controller that does not recognise the rule fails
closed.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from controller.fleet.supply.policy_evaluator import Coverage, SupplyPolicyEvaluator
from souverix.tpm.boot_log import PROGRAMS_PCR, SECURE_BOOT_PCR
from souverix.v1 import attestation_pb2
from souverix.v1.attestation_pb2 import MeasuredBoot, RegisterFinding

SECURE_BOOT: Final = "tpm.secure-boot"
KERNEL: Final = "tpm.kernel"
BOOT_RULES: Final = (SECURE_BOOT, KERNEL)

#: The PCRs that the boot log must reproduce for each rule.
_REQUIRED_PCRS: Final = {SECURE_BOOT: {SECURE_BOOT_PCR}, KERNEL: {SECURE_BOOT_PCR, PROGRAMS_PCR}}

#: The pseudo-register name used in findings about the boot log.
BOOT_LOG: Final = "tpm.boot-log"

_MISSING: Final = attestation_pb2.FINDING_REASON_MISSING
_NOT_ALLOWED: Final = attestation_pb2.FINDING_REASON_NOT_ALLOWED

_LOG_PROBLEMS: Final = {
    attestation_pb2.BOOT_LOG_STATE_CHANGED: (_NOT_ALLOWED, "does not match the TPM's measurements"),
    attestation_pb2.BOOT_LOG_STATE_SHORTENED: (_NOT_ALLOWED, "is truncated"),
    attestation_pb2.BOOT_LOG_STATE_MISSING: (_MISSING, "is missing"),
    attestation_pb2.BOOT_LOG_STATE_UNREADABLE: (_MISSING, "is unreadable"),
}


class EfiProgram(NamedTuple):
    """An EFI program declared by an artifact."""

    coverage: Coverage
    is_kernel: bool
    embeds_initrd: bool = False
    embeds_command_line: bool = False

    @classmethod
    def from_kernel(cls, coverage: Coverage, kernel: attestation_pb2.DeclaredKernel) -> EfiProgram:
        """Returns the program for a declared kernel."""
        return cls(coverage, True, kernel.embeds_initrd, kernel.embeds_command_line)


class ReleasedPrograms:
    """A cache of the EFI programs that artifacts declare. Create a new instance when artifacts or their verdicts
    change.
    """

    def __init__(self, supply_policy: SupplyPolicyEvaluator) -> None:
        self._supply_policy = supply_policy
        self._programs: dict[tuple[str, str], dict[str, EfiProgram]] = {}

    def get_programs(self, domain: str, rule_domain: str) -> Mapping[str, EfiProgram]:
        """Returns the declared programs by digest, with their verification status in `domain`.

        If several artifacts declare a program, the best status wins. Only artifacts of `rule_domain` and its ancestors
        are considered, so that a subdomain cannot allow a program that the rule forbids.
        """
        if (domain, rule_domain) not in self._programs:
            index, programs = self._supply_policy.index, []
            for artifact in (
                candidate for ancestor in index.path(rule_domain) for candidate in index.all_artifacts(ancestor)
            ):
                measurements = artifact.write.body().measurements
                has_programs = artifact.exists and (measurements.kernels or measurements.boot_loaders)
                if has_programs and not index.claim_conflict_reason(artifact.claim):
                    coverage = self._supply_policy.evaluate(domain, artifact)
                    programs += [
                        (entry.digest, EfiProgram.from_kernel(coverage, entry)) for entry in measurements.kernels
                    ]
                    programs += [
                        (entry.digest, EfiProgram(coverage, is_kernel=False)) for entry in measurements.boot_loaders
                    ]
            self._programs[domain, rule_domain] = dict(sorted(programs, key=lambda entry: _rank(entry[1])))
        return self._programs[domain, rule_domain]


class BootVerdict(NamedTuple):
    """The result of evaluating the boot rules."""

    findings: tuple[RegisterFinding, ...] = ()
    #: The artifact that declares the kernel. Empty if the kernel rule does not apply or is violated.
    kernel_artifact: str = ""
    #: Whether the result depends on an artifact whose verification is still pending.
    is_pending: bool = False
    #: The parts of the boot that can change without violating a rule. Empty unless the rules are satisfied.
    uncovered_parts: tuple[str, ...] = ()


def appraise_boot(
    boot: MeasuredBoot | None, rules: Mapping[str, str], domain: str, released_programs: ReleasedPrograms
) -> BootVerdict:
    """Evaluates the boot rules for a node.

    Args:
        boot: The node's measured boot, or None if the node sent no TPM quote.
        rules: Maps each boot rule to the domain that sets it.
        domain: The node's domain.
        released_programs: The EFI programs that artifacts declare.
    """
    if not rules:
        return _build_passing_verdict()
    if boot is None:
        return _build_failure_verdict(
            min(rules), _MISSING, "measured boot cannot be verified because the node's keys are not in a TPM"
        )
    if not all(_REQUIRED_PCRS[rule].issubset(boot.matching_pcrs) for rule in rules):
        return _build_invalid_log_verdict(boot)
    # The kernel rule also requires secure boot. Without it, GRUB can start kernels that are not measured into PCR 4.
    if boot.secure_boot == attestation_pb2.SECURE_BOOT_STATE_OFF:
        return _build_failure_verdict(SECURE_BOOT, _NOT_ALLOWED, "secure boot is off")
    if boot.secure_boot != attestation_pb2.SECURE_BOOT_STATE_ON:
        return _build_failure_verdict(SECURE_BOOT, _MISSING, "the firmware did not measure the secure boot state")
    if KERNEL not in rules:
        return _build_passing_verdict()
    return _appraise_programs(boot, released_programs.get_programs(domain, rules[KERNEL]), rules[KERNEL])


def check_boot_log(boot: MeasuredBoot, accepted_digest: bytes) -> tuple[RegisterFinding, ...]:
    """Returns a finding if the boot log contradicts the TPM and an operator has not accepted that log.

    This check is for policies without boot rules. A boot rule checks the PCRs that it depends on instead.
    """
    if boot.digest == accepted_digest:
        return ()
    return tuple(finding for finding in _build_invalid_log_verdict(boot).findings if finding.reason == _NOT_ALLOWED)


def _build_invalid_log_verdict(boot: MeasuredBoot) -> BootVerdict:
    reason, problem = _LOG_PROBLEMS.get(boot.log_state, (_MISSING, "cannot be checked"))
    message = f"the boot log {problem}: {boot.message}"
    if boot.log_state == attestation_pb2.BOOT_LOG_STATE_MISSING:
        message += "; check that Secure Boot is enabled, because some boot loaders provide no log without it"
    return _build_failure_verdict(BOOT_LOG, reason, message)


def _appraise_programs(
    boot: MeasuredBoot, declared_programs: Mapping[str, EfiProgram], rule_domain: str
) -> BootVerdict:
    """Checks that every booted EFI program belongs to a verified release.

    Checking only the kernel is not enough: a rogue kernel could extend the PCR with the digest of a released kernel.
    """
    for number, digest in enumerate(boot.programs, 1):
        if digest not in declared_programs:
            reason = f"no artifact in {rule_domain} or its ancestors declares this EFI program"
        elif (coverage := declared_programs[digest].coverage).state and not coverage.is_verified:
            reason = coverage.message
        else:
            continue
        message = f"EFI program {number} of {len(boot.programs)} does not belong to a verified release: {reason}"
        if path := boot.unverified_paths.get(digest):
            message += f" (unverified path: {path})"
        return _build_failure_verdict(KERNEL, _NOT_ALLOWED, message, digest)
    programs = [declared_programs[digest] for digest in boot.programs]
    kernels = [program for program in programs if program.is_kernel]
    if not kernels:
        return _build_failure_verdict(KERNEL, _MISSING, "none of the booted EFI programs is declared as a kernel")
    if not all(program.coverage.is_verified for program in programs):
        return BootVerdict(is_pending=True)
    return _build_passing_verdict(kernels)


def _rank(program: EfiProgram) -> tuple[bool, ...]:
    """Returns a sort key that prefers verified programs, then programs awaiting verification, then kernels."""
    is_unified = program.embeds_initrd or program.embeds_command_line
    return program.coverage.is_verified, not program.coverage.state, program.is_kernel, is_unified


def _build_passing_verdict(kernels: Sequence[EfiProgram] = ()) -> BootVerdict:
    """Builds the verdict for satisfied rules. `kernels` is empty if the kernel rule does not apply."""
    return BootVerdict(
        kernel_artifact=kernels[0].coverage.artifact if kernels else "",
        uncovered_parts=("firmware", *_iter_uncovered_kernel_parts(kernels), "root file system"),
    )


def _iter_uncovered_kernel_parts(kernels: Sequence[EfiProgram]) -> Iterator[str]:
    """Yields the parts between the firmware and the root file system that the verified kernels do not cover.

    A part is covered only if every measured kernel embeds it. Otherwise a plain kernel with a rogue initrd could
    improve its verdict by extending the PCR with the digest of a unified kernel image.
    """
    if not kernels:
        yield from ("boot loaders", "kernel", "initrd", "kernel command line")
        return
    covers_initrd = all(kernel.embeds_initrd for kernel in kernels)
    covers_command_line = all(kernel.embeds_command_line for kernel in kernels)
    if not covers_initrd:
        yield "initrd"
    if not covers_command_line:
        yield "kernel command line"
    if covers_initrd or covers_command_line:
        yield "boot-time additions to the kernel image"


def _build_failure_verdict(
    name: str, reason: attestation_pb2.FindingReason, message: str, measured: str = ""
) -> BootVerdict:
    finding = RegisterFinding(register=name, reason=reason, message=message, measured=measured)
    return BootVerdict((finding,))
