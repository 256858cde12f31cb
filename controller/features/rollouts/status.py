"""Builds the status of a rollout from its policy or job and the run records.

A descendant domain reads its share under a name of its own, such as "domains/zone/policies/global.sip", so a role in
that domain is enough (decision 165). A share reveals nothing about other domains: no filter, count or reason.
"""

from __future__ import annotations

from typing import Final

from controller.features.rollouts.counts import NODE_STATES, total
from controller.features.rollouts.progress import is_complete
from controller.features.rollouts.rollout import (
    Rollout,
    record_of,
    rollout_of,
    why_unapproved_below,
)
from controller.features.rollouts.run import mark_unreachable
from controller.features.rollouts.states import HELD, Situation, state_in
from controller.features.rollouts.verdict import why_unsafe
from controller.fleet.assignment.rules import id_of
from controller.fleet.facts import Facts, get_authority_table
from controller.fleet.revisions.history import Revision
from controller.fleet.rollouts.runs import RUN_COLLECTIONS, Run
from controller.fleet.rollouts.strategy import budget_of
from federation.errors import InvalidField
from federation.events.identifiers import is_valid_id
from souverix.internal.v1.facts_pb2 import RolloutRun
from souverix.v1 import rollout_pb2

_NOT_PROCESSED: Final = "the master-of-record has not processed the latest change yet"


def run_named(name: str) -> Run:
    """Returns the run for the name of a policy, a job or a share. Raises `InvalidField`."""
    match name.split("/"):
        case ["domains", domain, collection, last] if collection in RUN_COLLECTIONS:
            owner, source_id = last.split(".", 1) if "." in last else (domain, last)
            if all(map(is_valid_id, (domain, owner, source_id))):
                return Run(domain, owner, f"{collection}/{source_id}")
    raise InvalidField(
        "name", 'must be "domains/{domain}/policies/{id}" or "domains/{domain}/jobs/{id}"'
    )


def rollout_message(facts: Facts, name: str) -> rollout_pb2.Rollout | None:
    """Returns the status of the policy, job or share with a name, or None if it is unknown. Raises `InvalidField`."""
    return status_of(facts, run_named(name))


def status_of(
    facts: Facts, run: Run, *, is_unreachable: bool = False
) -> rollout_pb2.Rollout | None:
    """Returns the status of a rollout, or its share in `run.domain`. Returns None if there is none.

    `is_unreachable` says that the share's domain is disconnected.
    """
    tree = get_authority_table(facts)
    is_known = run.domain in tree.records and tree.is_within(run.domain, run.owner)
    if not is_known or (rollout := rollout_of(facts, run)) is None:
        return None
    if run.is_owner:
        return _whole(facts, rollout)
    record = record_of(facts, run, run.domain)
    if not (rollout.is_staged and total(record.waves, *NODE_STATES)):
        return None
    if is_unreachable:
        mark_unreachable(record, rollout)
    return _share(facts, rollout, record)


def _whole(facts: Facts, rollout: Rollout) -> rollout_pb2.Rollout:
    run, status = rollout.run, _described(rollout)
    lead = record_of(facts, run, run.owner)
    unapproved = rollout.unapproved or why_unapproved_below(facts, run)
    status.state, status.reason = _state_of(rollout, lead, unapproved)
    status.awaits_approval, status.complete = (
        bool(unapproved),
        not (unapproved or rollout.is_staged),
    )
    if status.HasField("strategy"):
        status.budget, status.used = budget_of(rollout.strategy), lead.used
    if rollout.is_staged and rollout.is_counted_in(lead):
        status.waves.extend(lead.waves)
        status.released_waves = lead.released_waves
        status.complete = is_complete(lead) and not (unapproved or rollout.is_aborted)
    if rollout.is_counted_in(lead) and lead.state == status.state:
        status.state_time.CopyFrom(lead.state_time)
    return status


def _state_of(
    rollout: Rollout, lead: RolloutRun, unapproved: str
) -> tuple[rollout_pb2.RolloutState, str]:
    """Returns the state and its reason. The owner's record lags behind users' actions, and is used only if current."""
    is_counted = rollout.is_counted_in(lead)
    if is_counted and lead.state == rollout_pb2.ROLLOUT_STATE_EXPIRED:
        return lead.state, lead.reason
    state, reason = state_in(Situation(rollout, is_complete=not (rollout.is_staged or unapproved)))
    if state in HELD:
        return state, lead.reason if is_counted and lead.state == state else reason
    if not rollout.is_staged:
        return state, unapproved
    is_resumed = lead.state == rollout_pb2.ROLLOUT_STATE_PAUSED and lead.epoch != rollout.epoch
    if not is_counted or is_resumed or lead.state == rollout_pb2.ROLLOUT_STATE_WAITING:
        return rollout_pb2.ROLLOUT_STATE_UNSPECIFIED, _NOT_PROCESSED
    return lead.state, lead.reason


def _share(facts: Facts, rollout: Rollout, record: RolloutRun) -> rollout_pb2.Rollout:
    run, share = rollout.run, _described(rollout)
    share.name = f"domains/{run.domain}/{run.subject.partition('/')[0]}/{run.owner}.{run.id}"
    share.share_domain, share.awaits_approval, share.approver = (
        run.domain,
        bool(rollout.unapproved),
        "",
    )
    share.strategy.CopyFrom(
        rollout_pb2.RolloutStrategy(waves=[{"name": each.name} for each in rollout.strategy.waves])
    )
    lead = record_of(facts, run, run.owner)
    share.state, _ = _state_of(rollout, lead, rollout.unapproved)
    if rollout.is_counted_in(lead):
        share.released_waves = lead.released_waves
        share.complete = share.state == rollout_pb2.ROLLOUT_STATE_COMPLETED
        if lead.state == share.state:
            share.state_time.CopyFrom(lead.state_time)
    if not rollout.is_counted_in(record):
        share.reason = f"{run.domain} has not reported on this revision yet"
        return share
    share.waves.extend(record.waves)
    share.used = record.used
    share.reason = rollout.unapproved or why_unsafe(rollout.strategy, record.waves, is_whole=False)
    return share


def _described(rollout: Rollout) -> rollout_pb2.Rollout:
    """Returns the fields that come from the policy or job alone."""
    run, history, job = rollout.run, rollout.history, rollout.job
    status, latest = (
        rollout_pb2.Rollout(name=run.name, id=run.id, domain=run.owner),
        history and history.latest,
    )
    if rollout.is_staged or (latest and latest.is_staged):
        status.strategy.CopyFrom(rollout.strategy)
    if job:
        status.summary = (job.spec.action.WhichOneof("action") or "").replace("_", "-")
    if history and latest:
        status.revision, status.summary = latest.id, _summary(latest)
        status.stable_revision, status.target_revision = id_of(history.stable), rollout.target
    if (marked := job or latest) and marked.marks.approval:
        status.approver = marked.marks.approval.approver
    return status


def _summary(revision: Revision) -> str:
    if revision.is_deletion:
        return "deletion"
    components = sorted(revision.spec.components.items())
    return ", ".join(
        f"{name} {spec.target_version or spec.updater or 'configuration'}"
        for name, spec in components
    )
