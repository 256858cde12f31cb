"""The rules of an attestation policy that only a quote by a TPM fulfils (decision 173).

A boot rule is a rule without allowed values. So a controller that does not know it never finds it fulfilled.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from controller.fleet.supply.admission_policy import AdmissionPolicy, Coverage
from souverix.v1 import attestation_pb2
from souverix.v1.attestation_pb2 import MeasuredBoot, RegisterFinding

SECURE_BOOT: Final = "tpm.secure-boot"
KERNEL: Final = "tpm.kernel"
BOOT_RULES: Final = (SECURE_BOOT, KERNEL)

#: Name of the boot log among the findings.
BOOT_LOG: Final = "tpm.boot-log"

_MISSING: Final = attestation_pb2.FINDING_REASON_MISSING
_NOT_ALLOWED: Final = attestation_pb2.FINDING_REASON_NOT_ALLOWED

_LOG_FAULTS: Final = {
    attestation_pb2.BOOT_LOG_STATE_CHANGED: (_NOT_ALLOWED, "is not what the TPM has measured"),
    attestation_pb2.BOOT_LOG_STATE_SHORTENED: (_NOT_ALLOWED, "is shortened"),
    attestation_pb2.BOOT_LOG_STATE_MISSING: (_MISSING, "is missing"),
    attestation_pb2.BOOT_LOG_STATE_UNREADABLE: (_MISSING, "is unreadable"),
}


class Program(NamedTuple):
    """An EFI program that an artifact states."""

    coverage: Coverage
    is_kernel: bool


class ReleasedPrograms:
    """The EFI programs that artifacts state. It caches them, so make another when artifacts or verdicts change."""

    def __init__(self, supply_policy: AdmissionPolicy) -> None:
        self._supply_policy = supply_policy
        self._programs: dict[tuple[str, str], dict[str, Program]] = {}

    def of(self, domain: str, rule_domain: str) -> Mapping[str, Program]:
        """Returns the programs by digest, with their state in `domain`. Of several artifacts the best counts.

        Artifacts below `rule_domain` do not count: a lower domain cannot allow what a rule above forbids.
        """
        if (domain, rule_domain) not in self._programs:
            index, found = self._supply_policy.index, []
            for artifact in (a for d in index.path(rule_domain) for a in index.all_artifacts(d)):
                stated = artifact.write.body().measurements
                has_programs = artifact.exists and (stated.kernels or stated.boot_loaders)
                if has_programs and not index.why_held_back(artifact.claim):
                    coverage = self._supply_policy.evaluate(domain, artifact)
                    found += [(e.digest, Program(coverage, is_kernel=True)) for e in stated.kernels]
                    found += [
                        (e.digest, Program(coverage, is_kernel=False)) for e in stated.boot_loaders
                    ]
            self._programs[domain, rule_domain] = dict(sorted(found, key=lambda e: _rank(e[1])))
        return self._programs[domain, rule_domain]


class BootVerdict(NamedTuple):
    """The result of the boot rules."""

    findings: tuple[RegisterFinding, ...] = ()
    #: Name of the artifact that states the kernel. Empty: the rule does not apply or hold.
    kernel_artifact: str = ""
    #: Whether the result depends on an artifact that waits for its verdict.
    is_open: bool = False


def appraise_boot(
    boot: MeasuredBoot | None, rules: Mapping[str, str], domain: str, released: ReleasedPrograms
) -> BootVerdict:
    """Applies boot rules, each with the domain that sets it, to a node of `domain`. `boot` is None without a quote."""
    if not rules:
        return BootVerdict()
    if boot is None:
        return _broken(min(rules), _MISSING, "its keys are in no TPM, so nothing proves its boot")
    if boot.log_state != attestation_pb2.BOOT_LOG_STATE_MATCHES:
        return _faulty_log(boot)
    # The rule for kernels needs it, too. Without it, GRUB starts kernels that are not measured into PCR 4.
    if boot.secure_boot == attestation_pb2.SECURE_BOOT_STATE_OFF:
        return _broken(SECURE_BOOT, _NOT_ALLOWED, "secure boot is off")
    if boot.secure_boot != attestation_pb2.SECURE_BOOT_STATE_ON:
        return _broken(SECURE_BOOT, _MISSING, "the firmware has not measured secure boot")
    if KERNEL not in rules:
        return BootVerdict()
    return _appraise_programs(boot, released.of(domain, rules[KERNEL]), rules[KERNEL])


def log_contradictions(boot: MeasuredBoot, accepted_digest: bytes) -> tuple[RegisterFinding, ...]:
    """Returns what fails a node without a boot rule: a log that its TPM contradicts, unless it is accepted."""
    if boot.digest == accepted_digest:
        return ()
    return tuple(each for each in _faulty_log(boot).findings if each.reason == _NOT_ALLOWED)


def _faulty_log(boot: MeasuredBoot) -> BootVerdict:
    reason, fault = _LOG_FAULTS.get(boot.log_state, (_MISSING, "cannot be checked"))
    return _broken(BOOT_LOG, reason, f"the boot log {fault}: {boot.message}")


def _appraise_programs(
    boot: MeasuredBoot, stated: Mapping[str, Program], rule_domain: str
) -> BootVerdict:
    """Every program must be of a release. Otherwise any kernel could append the digest of a released one."""
    for number, digest in enumerate(boot.programs, 1):
        if digest not in stated:
            why = f"no artifact of {rule_domain} or above states it"
        elif (coverage := stated[digest].coverage).state and not coverage.is_verified:
            why = coverage.message
        else:
            continue
        text = f"EFI program {number} of {len(boot.programs)} is of no verified release: {why}"
        return _broken(KERNEL, _NOT_ALLOWED, text, digest)
    programs = [stated[digest] for digest in boot.programs]
    kernel = next((each for each in programs if each.is_kernel), None)
    if kernel is None:
        return _broken(KERNEL, _MISSING, "none of its EFI programs is stated as a kernel")
    if not all(each.coverage.is_verified for each in programs):
        return BootVerdict(is_open=True)
    return BootVerdict(kernel_artifact=kernel.coverage.artifact)


def _rank(program: Program) -> tuple[bool, bool, bool]:
    return program.coverage.is_verified, not program.coverage.state, program.is_kernel


def _broken(
    name: str, reason: attestation_pb2.FindingReason, message: str, measured: str = ""
) -> BootVerdict:
    finding = RegisterFinding(register=name, reason=reason, message=message, measured=measured)
    return BootVerdict((finding,))
