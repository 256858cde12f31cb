"""Machines that wait for approval to join."""

from __future__ import annotations

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, subject_check
from controller.fleet.attention.rules import Severity
from controller.fleet.enrollment.stages import Stage, stage_at
from federation.events.aspects import ENROLLMENT
from souverix.v1 import attention_pb2

ENROLLMENT_PENDING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ENROLLMENT_PENDING,
    weight=8,
    title="{id} waits for approval to join",
    group="{count} machines await enrollment approval in {domain}",
    group_step="get enrollments --domain {domain} --pending",
)


@subject_check("enrollments")
def check_enrollment(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Finds an enrollment that waits for a decision. The item ends when the enrollment expires."""
    record = ENROLLMENT.read(context.facts, domain, subject)
    if record is None or stage_at(record, context.now_ms) is not Stage.PENDING:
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
