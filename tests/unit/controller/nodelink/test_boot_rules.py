"""The boot rules, applied to the real boots in tests/boot_logs."""

import pytest

from controller.fleet.attestation.boot_rules import (
    BOOT_LOG,
    KERNEL,
    SECURE_BOOT,
    BootVerdict,
    ReleasedPrograms,
    appraise_boot,
)
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.tpm.boot_log import replay
from souverix.v1.artifact_pb2 import ArtifactSpec
from souverix.v1.attestation_pb2 import BOOT_LOG_STATE_MISSING, MeasuredBoot
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.attestation_steps import build_verified_artifact
from tests.unit.controller.nodelink.drift_steps import write_records
from tests.unit.tpm.real_boots import read_boot

UNCOVERED_WITH_GRUB = ("firmware", "initrd", "kernel command line", "root file system")


async def release(controller: Controller, name: str, *, is_unified: bool = False) -> MeasuredBoot:
    """Publishes the EFI programs of a recorded boot, and returns that boot."""
    boot = replay(*read_boot(name))
    *loaders, kernel = boot.programs
    spec = ArtifactSpec(component="linux", version=name, digest=kernel)
    spec.measurements.kernels.add(digest=kernel, embeds_initrd=is_unified, embeds_command_line=is_unified)
    for loader in loaders:
        spec.measurements.boot_loaders.add(digest=loader)
    await write_records(controller, f"artifacts/{name}", **build_verified_artifact(controller.state, ROOT, spec))
    return boot


def appraise(controller: Controller, boot: MeasuredBoot, rule: str = KERNEL) -> BootVerdict:
    policy = SupplyPolicyEvaluator(controller.state, controller.replica.steady_clock.now_ms())
    return appraise_boot(boot, {rule: ROOT}, ROOT, ReleasedPrograms(policy))


@pytest.mark.parametrize(("rule", "required_pcrs"), [(SECURE_BOOT, {7}), (KERNEL, {4, 7})])
async def test_rule_requires_exactly_the_pcrs_that_it_reads(
    controller: Controller, rule: str, required_pcrs: set[int]
) -> None:
    await release(controller, "debian12-grub")
    log, values = read_boot("debian12-grub")
    for pcr in range(len(values)):
        boot = replay(log, [*values[:pcr], b"\1" * 32, *values[pcr + 1 :]])
        failures = [finding.register for finding in appraise(controller, boot, rule).findings]
        assert failures == ([BOOT_LOG] if pcr in required_pcrs else [])
        assert f"PCR {pcr}" in boot.message


async def test_grub_verdict_states_that_initrd_and_command_line_are_not_covered(controller: Controller) -> None:
    await release(controller, "debian12-grub")
    verdict = appraise(controller, replay(*read_boot("debian12-grub-other-initrd")))
    assert (verdict.findings, verdict.uncovered_parts) == ((), UNCOVERED_WITH_GRUB)


async def test_unified_image_covers_initrd_and_command_line_under_the_kernel_rule(controller: Controller) -> None:
    boot = await release(controller, "debian13-uki", is_unified=True)
    assert appraise(controller, boot).uncovered_parts == (
        "firmware",
        "boot-time additions to the kernel image",
        "root file system",
    )
    assert {"kernel", *UNCOVERED_WITH_GRUB} < set(appraise(controller, boot, SECURE_BOOT).uncovered_parts)


async def test_measuring_a_unified_image_does_not_improve_a_grub_verdict(controller: Controller) -> None:
    image = (await release(controller, "debian13-uki", is_unified=True)).programs[-1]
    boot = await release(controller, "debian13-grub")
    *loaders, kernel = boot.programs
    for kernels in ((kernel, image), (image, kernel)):
        boot.programs[:] = [*loaders, *kernels]
        assert appraise(controller, boot).uncovered_parts == UNCOVERED_WITH_GRUB


async def test_undeclared_program_is_shown_with_its_unverified_path(controller: Controller) -> None:
    [finding] = appraise(controller, replay(*read_boot("debian13-grub"))).findings
    assert finding.message.endswith(r"(unverified path: \EFI\debian\shimx64.efi)")


async def test_missing_log_advises_enabling_secure_boot(controller: Controller) -> None:
    """With GRUB 2.06-13+deb12u2 under OVMF, Linux has no boot log unless Secure Boot is enabled."""
    [finding] = appraise(controller, MeasuredBoot(log_state=BOOT_LOG_STATE_MISSING)).findings
    assert "check that Secure Boot is enabled" in finding.message
