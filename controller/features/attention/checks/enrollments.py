"""Machines that wait for approval to join, and nodes whose TPM has changed."""

from __future__ import annotations

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, subject_check
from controller.fleet.attention.rules import Severity
from controller.fleet.enrollment.enrollments import Record
from controller.fleet.enrollment.stages import EnrollmentStage, stage_at
from federation.events.aspects import ENROLLMENT
from souverix.v1 import attention_pb2, tpm_pb2

ENROLLMENT_PENDING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ENROLLMENT_PENDING,
    weight=8,
    title="{id} waits for approval to join",
    group="{count} machines await enrollment approval in {domain}",
    group_step="get enrollments --domain {domain} --pending",
)
TPM_CLEARED = AttentionKind(
    attention_pb2.ATTENTION_KIND_TPM_CLEARED,
    weight=4,
    title="A node of {domain} has new keys in its TPM",
    group="{count} nodes of {domain} have new keys in their TPMs",
    group_step="get enrollments --domain {domain}",
)
TPM_REPLACED = AttentionKind(
    attention_pb2.ATTENTION_KIND_TPM_REPLACED,
    weight=10,
    title="The disk of a node of {domain} has another TPM",
    group="{count} disks of nodes of {domain} have other TPMs",
    group_step="get enrollments --domain {domain} --pending",
)
NODE_CLONED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_CLONED,
    weight=12,
    title="The disk of a node of {domain} was copied",
    group="{count} copies of disks of nodes were refused in {domain}",
    group_step="get enrollments --domain {domain} --pending",
)

#: How long new keys in a TPM are an item: a weekend. The node works, and the audit log keeps the entry.
CLEARED_SHOWN_MS = 3 * 86_400_000

_NEW_KEYS = {
    tpm_pb2.TPM_CASE_CLEARED: "and the same disk, as after the TPM is cleared",
    tpm_pb2.TPM_CASE_REINSTALLED: "but without its agent's key, as after the disk is installed anew",
}


@subject_check("enrollments")
def check_enrollment(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Finds an enrollment that waits for a decision. The item ends when the enrollment expires."""
    record = ENROLLMENT.read(context.facts, domain, subject)
    if record is not None and record.HasField("tpm"):
        return _check_tpm(record, domain, subject, context.now_ms)
    if record is None or stage_at(record, context.now_ms) is not EnrollmentStage.PENDING:
        return CheckResult()
    node = subject.partition("/")[2]
    condition = Condition(
        ENROLLMENT_PENDING,
        domain,
        subject,
        Severity.MEDIUM,
        record.request_time.ToMilliseconds(),
        f"{node} came from {record.source} with token {record.token}, and awaits enrollment approval",
        f"souverixctl describe enrollment {domain}/{node}",
        nodes=1,
    )
    return CheckResult((condition,), record.expire_time.ToMilliseconds())


def _check_tpm(record: Record, domain: str, subject: str, now_ms: int) -> CheckResult:
    tpm, stage, name = record.tpm, stage_at(record, now_ms), f"{domain}/{subject.partition('/')[2]}"
    since_ms, until_ms = record.request_time.ToMilliseconds(), record.expire_time.ToMilliseconds()
    came = f"TPM {tpm.endorsement_key[:16]} came from {record.source} as {tpm.node}"
    message = f"{came}, and awaits approval, because {tpm.wait_reason}"
    step = f"souverixctl describe enrollment {name}"
    if (
        stage is EnrollmentStage.ISSUED
        and tpm.case in _NEW_KEYS
        and now_ms < since_ms + CLEARED_SHOWN_MS
    ):
        kind, severity, until_ms = TPM_CLEARED, Severity.LOW, since_ms + CLEARED_SHOWN_MS
        message = (
            f"{tpm.node} has enrolled again from {record.source}, with the same TPM {_NEW_KEYS[tpm.case]}; if nobody "
            "has repaired it, revoke its certificates"
        )
    elif stage is not EnrollmentStage.PENDING:
        return CheckResult()
    elif tpm.case == tpm_pb2.TPM_CASE_CLONE:
        kind, severity = NODE_CLONED, Severity.HIGH
        message = f"{came}, and is refused, because {tpm.wait_reason}"
        step = f'souverixctl pki reject {name} --reason "a copy of {tpm.node}"'
    elif tpm.case == tpm_pb2.TPM_CASE_REPLACED:
        kind, severity = TPM_REPLACED, Severity.HIGH
    else:
        kind, severity = ENROLLMENT_PENDING, Severity.MEDIUM
    condition = Condition(kind, domain, subject, severity, since_ms, message, step, nodes=1)
    return CheckResult((condition,), until_ms)
