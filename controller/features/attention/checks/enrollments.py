"""Detects pending enrollments and nodes whose TPM has changed."""

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, subject_check
from controller.fleet.attention.rules import Severity
from controller.fleet.enrollment.enrollments import Record
from controller.fleet.enrollment.stages import EnrollmentStage, evaluate_stage
from controller.fleet.node_flags import MAY_NEED_REVIEW
from federation.events.aspects import ENROLLMENT
from souverix.v1 import attention_pb2, tpm_pb2

ENROLLMENT_PENDING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ENROLLMENT_PENDING,
    weight=8,
    title="{id} is awaiting enrollment approval",
    group_title="{count} machines in {domain} are awaiting enrollment approval",
    group_next_step="get enrollments --domain {domain} --pending",
)
TPM_CLEARED = AttentionKind(
    attention_pb2.ATTENTION_KIND_TPM_CLEARED,
    weight=4,
    title="A node in {domain} has new TPM keys",
    group_title="{count} nodes in {domain} have new TPM keys",
    group_next_step="get enrollments --domain {domain}",
)
TPM_REPLACED = AttentionKind(
    attention_pb2.ATTENTION_KIND_TPM_REPLACED,
    weight=10,
    title="A node in {domain} presented a different TPM",
    group_title="{count} machines in {domain} presented a different TPM",
    group_next_step="get enrollments --domain {domain} --pending",
)
NODE_CLONED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_CLONED,
    weight=12,
    title="A cloned node was detected in {domain}",
    group_title="{count} cloned nodes were rejected in {domain}",
    group_next_step="get enrollments --domain {domain} --pending",
)

#: How long new TPM keys are reported: long enough to span a weekend. The node keeps working, and the audit log retains
#: the event.
TPM_CLEARED_ITEM_TTL_MS = 3 * 86_400_000

_NEW_KEY_EXPLANATIONS = {
    tpm_pb2.TPM_CASE_CLEARED: "and disk, which suggests that the TPM was cleared",
    tpm_pb2.TPM_CASE_REINSTALLED: "but without its agent key, which suggests that the machine was reinstalled",
}


@subject_check("enrollments", flags=MAY_NEED_REVIEW)
def check_enrollment(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Checks whether an enrollment is awaiting approval. The item ends when the enrollment expires."""
    record = ENROLLMENT.read(context.state_view, domain, subject)
    if record is not None and record.HasField("tpm"):
        return _check_tpm(record, domain, subject, context.now_ms)
    if record is None or evaluate_stage(record, context.now_ms) is not EnrollmentStage.PENDING:
        return CheckResult()
    node = subject.partition("/")[2]
    condition = Condition(
        ENROLLMENT_PENDING,
        domain,
        subject,
        Severity.MEDIUM,
        record.request_time.ToMilliseconds(),
        f"{node} requested enrollment from {record.source} with token {record.token} and is awaiting approval",
        f"souverixctl describe enrollment {domain}/{node}",
        nodes=1,
    )
    return CheckResult((condition,), record.expire_time.ToMilliseconds())


def _check_tpm(record: Record, domain: str, subject: str, now_ms: int) -> CheckResult:
    """Reports a TPM enrollment that is pending, comes from a cloned node, or involves a cleared or replaced TPM."""
    tpm, stage, name = record.tpm, evaluate_stage(record, now_ms), f"{domain}/{subject.partition('/')[2]}"
    since_ms, expire_ms = record.request_time.ToMilliseconds(), record.expire_time.ToMilliseconds()
    request_summary = f"TPM {tpm.endorsement_key[:16]} requested enrollment as {tpm.node} from {record.source}"
    message = f"{request_summary} and is awaiting approval because {tpm.wait_reason}"
    next_step = f"souverixctl describe enrollment {name}"
    if (
        stage is EnrollmentStage.ISSUED
        and tpm.case in _NEW_KEY_EXPLANATIONS
        and now_ms < since_ms + TPM_CLEARED_ITEM_TTL_MS
    ):
        kind, severity, expire_ms = TPM_CLEARED, Severity.LOW, since_ms + TPM_CLEARED_ITEM_TTL_MS
        message = (
            f"{tpm.node} re-enrolled from {record.source} with the same TPM {_NEW_KEY_EXPLANATIONS[tpm.case]}; if "
            "this was unexpected, revoke the node's certificates"
        )
    elif stage is not EnrollmentStage.PENDING:
        return CheckResult()
    elif tpm.case == tpm_pb2.TPM_CASE_CLONE:
        kind, severity = NODE_CLONED, Severity.HIGH
        message = f"{request_summary} and was rejected because {tpm.wait_reason}"
        next_step = f'souverixctl pki reject {name} --reason "clone of {tpm.node}"'
    elif tpm.case == tpm_pb2.TPM_CASE_REPLACED:
        kind, severity = TPM_REPLACED, Severity.HIGH
    else:
        kind, severity = ENROLLMENT_PENDING, Severity.MEDIUM
    condition = Condition(kind, domain, subject, severity, since_ms, message, next_step, nodes=1)
    return CheckResult((condition,), expire_ms)
