"""Answers the rollout page's two questions: whether it is safe to advance, and where the rollout is waiting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from souverix.client.rollouts import count_updated_nodes, count_wave_nodes, is_job
from souverix.console.display import enum_label
from souverix.v1.rollout_pb2 import ExplainRolloutResponse, Rollout, RolloutProgress

_ADVICE = {
    "safe": ("Safe to advance", "good"),
    "wait": ("Not safe to advance yet", "warn"),
    "unsafe": ("Not safe to advance", "bad"),
}
_UNKNOWN = ("Unknown whether it is safe to advance", "")
_FINAL_STATES = {
    "completed": ("The rollout is complete", "good"),
    "expired": ("The job reached its deadline", "warn"),
}

#: The domain statuses that a rollout waits for, by rollout state. The first group that has domains applies. For
#: example, a disconnected domain does not delay a wave in which other domains are still updating.
_AWAITED_STATUSES: dict[str, list[tuple[str, ...]]] = {
    "running": [("updating", "queued"), ("held",), ("disconnected", "air-gapped", "failed")],
    "tail": [("updating", "queued", "held", "disconnected", "air-gapped", "failed")],
    "paused": [("failed",)],
}


class Verdict(NamedTuple):
    """Whether a rollout is safe to advance, and why."""

    headline: str
    #: The CSS class of the headline: "good", "warn", "bad" or empty.
    tone: str
    reasons: Sequence[str]


class Wait(NamedTuple):
    """Where a rollout is waiting."""

    #: The domains that the rollout is waiting for.
    rows: Sequence[RolloutProgress]
    #: The number of the wave, from 1. It is 0 if the rollout is not waiting in one particular wave.
    wave: int


def build_verdict(rollout: Rollout, report: ExplainRolloutResponse) -> Verdict:
    """Words the controller's advice. A rollout without advice, such as a domain's share, is never called safe."""
    state = enum_label(rollout, "state")
    own_reasons = [rollout.reason] if rollout.reason else []
    reasons = list(report.reasons) or own_reasons
    if state == "aborted":
        if not (is_job(rollout) or rollout.share_domain):
            own_reasons.append("the policy is degraded until you edit, undo or retry it")
        subject = "job" if is_job(rollout) else "revision"
        return Verdict(f"The {subject} was aborted", "bad", own_reasons)
    if state in _FINAL_STATES:
        return Verdict(*_FINAL_STATES[state], reasons)
    if rollout.awaits_approval and state == "waiting":
        return Verdict("Cannot advance without approval", "warn", reasons)
    if not rollout.HasField("strategy"):
        return Verdict("This policy has no waves to advance", "", reasons)
    advice = enum_label(report, "advice")
    if state == "paused":
        cause = rollout.reason or f"the rollout was paused in {rollout.domain}"
        # The first reason repeats the pause, unless it reports failures that came later.
        has_new_failures = advice == "unsafe" and reasons[0] not in cause
        reasons = [cause, *reasons[0 if has_new_failures else 1 :]]
        if advice != "unsafe":
            return Verdict("Cannot advance until it is resumed", "warn", reasons)
    if rollout.share_domain:
        reasons.append(f"Safety is assessed only for the full rollout in {rollout.domain}")
    return Verdict(*_ADVICE.get(advice, _UNKNOWN), reasons)


def find_wait(rollout: Rollout, report: ExplainRolloutResponse) -> Wait | None:
    """Returns where a rollout is waiting, or None if it is not waiting for any of the report's domains."""
    state = enum_label(rollout, "state")
    for statuses in _AWAITED_STATUSES.get(state, ()):
        if rows := [row for row in report.progress if row.status in statuses]:
            waves = [row.example.wave for row in rows if row.example.wave]
            has_waves = bool(rollout.strategy.waves) and state != "tail"
            return Wait(rows, min(waves, default=0) if has_waves else 0)
    return None


def describe_waves(rollout: Rollout) -> list[str]:
    """Returns a label for the state of each wave, including the last wave of remaining nodes."""
    labels = [""] * (len(rollout.strategy.waves) + 1)
    is_staging = enum_label(rollout, "state") in ("running", "paused")
    for index, wave in enumerate(rollout.waves[: len(labels)]):
        if not (node_count := count_wave_nodes(wave)):
            continue
        if count_updated_nodes(wave) == node_count:
            labels[index] = "done"
        elif is_staging:
            labels[index] = "open" if index < max(1, rollout.released_waves) else "not open yet"
    return labels
