"""What the command line and the console say of rollouts, and how they undo one."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence

from souverix.formatting import counted, enum_name
from souverix.v1 import advice_pb2, rollout_pb2, supply_chain_pb2

#: Longest id of a rollout.
_MAX_ID = 63

#: What people call the nodes that no longer wait for their turn and are not updated, by field of their counts.
_NOT_UPDATED = {
    "failed": "failed",
    "stuck": "stuck",
    "silent": "silent",
    "deferred": "away",
    "skipped": "skipped",
    "superseded": "superseded",
}


def nodes_in(*waves: rollout_pb2.RolloutWaveCounts) -> int:
    """Returns the number of nodes in some waves."""
    return sum(
        number
        for counts in waves
        for field, number in counts.ListFields()
        if field.name != "succeeded_domains"
    )


def not_updated_in(waves: Sequence[rollout_pb2.RolloutWaveCounts]) -> str:
    """Names the nodes that are neither updated nor on their way, such as "1 failed, 2 skipped"; empty without any."""
    numbers = {word: sum(getattr(w, field) for w in waves) for field, word in _NOT_UPDATED.items()}
    return ", ".join(f"{number} {word}" for word, number in numbers.items() if number)


def describe_content(content: rollout_pb2.RolloutContent) -> str:
    """Says what a name in a target stood for when the revision was written."""
    if content.digests:
        return f"{content.name} is {', '.join(content.digests)}"
    if content.name.startswith("policy "):
        return f"{content.name} is not defined"
    return f"no artifact is registered for {content.name}"


def describe_update(change: rollout_pb2.VulnerabilityChange) -> str:
    """Names an update, such as "web from 1.0 to 1.1"."""
    if not change.to_version:
        return "all updates"
    origin = change.from_version and f"from {change.from_version}"
    return " ".join(filter(None, (change.component, origin, f"to {change.to_version}")))


def vulnerability_lines(change: rollout_pb2.VulnerabilityChange) -> list[str]:
    """Says which vulnerabilities an update fixes, brings and keeps, and what is not known."""
    samples = {"fixes": change.fixes, "brings": change.brings, "keeps": change.keeps}
    lines = [f"{verb} {describe_sample(each)}" for verb, each in samples.items() if each.count]
    lines += [f"unknown: {reason}" for reason in change.unknown]
    return lines or ["no known vulnerability before or after"]


def describe_sample(sample: rollout_pb2.VulnerabilitySample) -> str:
    """Names some vulnerabilities, such as "CVE-2021-44228 (critical) and 3 more"."""
    severities = supply_chain_pb2.VulnerabilitySeverity.DESCRIPTOR
    named = ", ".join(f"{e.id} ({enum_name(severities, e.severity).lower()})" for e in sample.worst)
    others = sample.count - len(sample.worst)
    return f"{named} and {others} more" if others else named


def without_pending(report: rollout_pb2.ExplainRolloutResponse) -> str:
    """Returns what to say if an explanation lists no node."""
    if report.advice == advice_pb2.ADVICE_SAFE:
        return "all nodes are updated"
    return "no node is known that lacks the update"


def cut_off_notes(domains: Iterable[rollout_pb2.RolloutDomain]) -> list[str]:
    """Says of each domain that is cut off how many nodes it may still update, whatever is ordered here."""
    cut_off = {each.domain: each for each in domains if each.unreachable}
    return [
        f"domain {name} is cut off, and its numbers may be old: {_while_cut_off(each)}"
        for name, each in cut_off.items()
        # The numbers of a domain include those below.
        if each.parent not in cut_off
    ]


def _while_cut_off(domain: rollout_pb2.RolloutDomain) -> str:
    if not domain.parent:
        return "it decides about the rollout, so the state and all waves are the last that are known here"
    if domain.may_update:
        return f"it goes on with up to {counted(domain.may_update, 'node')} until it hears of a pause or an abort"
    return "it has no slot or no node to go on with"


def action_warnings(
    action: rollout_pb2.RolloutAction, report: rollout_pb2.ExplainRolloutResponse
) -> list[str]:
    """Returns where an action does not have the effect that people expect."""
    if action in (rollout_pb2.ROLLOUT_ACTION_PAUSE, rollout_pb2.ROLLOUT_ACTION_ABORT):
        return cut_off_notes(report.domains)
    if action == rollout_pb2.ROLLOUT_ACTION_RESUME and report.advice == advice_pb2.ADVICE_UNSAFE:
        return [f"it stays paused: {report.reasons[0]}"]
    return []


def undo_of(
    undone: rollout_pb2.Rollout, others: Iterable[rollout_pb2.Rollout]
) -> rollout_pb2.CreateRolloutRequest:
    """Returns the request that undoes a rollout. Its id is none of `others`, the rollouts of that domain.

    It has the same budget and times. Filters such as "version < 2.0" would not match the nodes any more, and a wave
    with nothing to undo would hold up the others. So it has neither waves nor a condition.
    """
    taken = {each.id for each in others}
    endings = ("-undone" if n == 1 else f"-undone-{n}" for n in itertools.count(1))
    ids = (undone.id[: _MAX_ID - len(ending)] + ending for ending in endings)
    kept = (
        "max_unavailable", "max_failures", "soak_time", "node_timeout", "needs_approval", "labels",
    )  # fmt: skip
    fields = {field.name: value for field, value in undone.spec.ListFields() if field.name in kept}
    return rollout_pb2.CreateRolloutRequest(
        domain=undone.domain,
        rollout_id=next(each for each in ids if each not in taken),
        spec=rollout_pb2.RolloutSpec(undoes=undone.name, **fields),
    )


def plan_of(creation: rollout_pb2.CreateRolloutRequest) -> rollout_pb2.PlanRolloutRequest:
    """Returns the request that plans what another one creates."""
    return rollout_pb2.PlanRolloutRequest(
        domain=creation.domain, rollout_id=creation.rollout_id, spec=creation.spec
    )


def versions_of(rollout: rollout_pb2.Rollout) -> str:
    """Returns the versions that a rollout brings, such as "2.0, modem=3.1", or "" if it names none."""
    target = rollout.spec.target
    named = sorted(
        f"{name}={each.target_version}"
        for name, each in target.components.items()
        if each.target_version
    )
    return ", ".join(filter(None, (target.target_version, *named)))
