"""Rollouts that do not continue."""

from __future__ import annotations

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, subject_check
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import exists
from federation.events.aspects import ROLLOUT_RUN
from souverix.v1 import attention_pb2, rollout_pb2

ROLLOUT_HELD = AttentionKind(
    attention_pb2.ATTENTION_KIND_ROLLOUT_HELD,
    weight=12,
    title="Rollout {id} does not continue",
    group="{count} rollouts of {domain} do not continue",
    group_step="get rollouts --domain {domain}",
)


@subject_check("rollouts")
def check_rollout(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Finds a rollout that waits for a person, or for nodes that are away. A person who pauses it without a reason
    needs no reminder, and an aborted one needs nobody.
    """
    facts = context.facts
    run = ROLLOUT_RUN.read(facts, domain, subject)
    if run is None or not exists(facts, domain, subject) or not run.reason:
        return CheckResult()
    if run.state == rollout_pb2.ROLLOUT_STATE_ABORTED:
        return CheckResult()
    is_progressing = any(wave.ready or wave.updating or wave.soaking for wave in run.waves)
    if run.state == rollout_pb2.ROLLOUT_STATE_RUNNING and is_progressing:
        return CheckResult()
    cause, verb = "the rollout does not continue", "status"
    has_failures = any(wave.failed or wave.stuck or wave.silent for wave in run.waves)
    if run.state == rollout_pb2.ROLLOUT_STATE_PAUSED and has_failures:
        verb = "explain"
        if run.reached_tail:
            cause = "the rollout had passed all waves, but now it is paused and has failed nodes"
    condition = Condition(
        ROLLOUT_HELD,
        domain,
        subject,
        Severity.MEDIUM,
        run.state_time.ToMilliseconds(),
        f"{cause}: {run.reason}",
        f"souverixctl rollout {verb} {domain}/{subject.partition('/')[2]}",
    )
    return CheckResult((condition,))
