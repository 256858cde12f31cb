"""Rollouts can be resumed and retried after a thief has set their counters to the maximum."""

from controller.fleet.assignment.record import LAST_GENERATION, is_job_step_retried
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.revisions import decisions
from federation.events.aspects import NODE_ASSIGNMENT
from tests.unit.controller.fleet.assignment.assigned_node import (
    V1,
    V2,
    AssignmentHarness,
    site_during_update,
    site_on_stable_revision,
)

LAST_COUNT = 2**32 - 1


def get_rollout(site: AssignmentHarness) -> decisions.RolloutId:
    latest = site.history().latest
    assert latest is not None
    return latest.rollout


def write_decisions(site: AssignmentHarness, draft: decisions.DecisionLogDraft, *, exhausts: bool = False) -> None:
    key, body = draft
    if exhausts:
        body.resumes = body.retries = LAST_COUNT
    site.submit(lambda p: p.write(*key, body, principal="user:test"))


def retry_locally(site: AssignmentHarness, *, exhausts: bool = False) -> None:
    draft = decisions.draft_local_resume(site.root.state, get_rollout(site), site.domain, retry=True)
    write_decisions(site, draft, exhausts=exhausts)


def test_a_resume_wraps_the_counters() -> None:
    site = site_during_update()
    state, rollout = site.root.state, get_rollout(site)
    write_decisions(site, decisions.draft_resume(state, rollout), exhausts=True)
    site.control("PAUSE")

    write_decisions(site, decisions.draft_resume(state, rollout, retry=True))

    result = decisions.read_decisions(state, rollout)
    assert (result.resumes, result.retries, len(result.stops)) == (0, 0, 0)


def test_a_local_retry_repeats_a_failed_step_when_its_counter_wraps() -> None:
    site = site_on_stable_revision()
    site.edit(V2)
    retry_locally(site, exhausts=True)
    site.step()
    site.report(V1, fell_back=True)
    [failed] = site.node.record.steps
    assert site.step() is StartResult.NOTHING

    retry_locally(site)

    assert site.step() is not StartResult.NOTHING
    assert is_job_step_retried(failed, failed.revision, 0)


def test_a_retried_step_has_a_new_id_in_the_last_generation() -> None:
    site = site_on_stable_revision()
    record = site.node.record
    record.generation = LAST_GENERATION
    site.write(NODE_ASSIGNMENT, record)
    site.edit(V2)
    site.step()
    site.report(V1, fell_back=True)
    [failed] = site.node.record.steps

    retry_locally(site)
    site.step()

    [retried] = site.node.record.steps
    assert retried.id != failed.id
