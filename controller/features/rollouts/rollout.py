"""A common view of policy and job rollouts, so that the engine can handle both the same way."""

from dataclasses import dataclass, field

from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.desired.change_rules import ConstraintLevel, describe_unsupported
from controller.fleet.revisions.decisions import DecisionLog, RolloutId
from controller.fleet.revisions.history import PolicyHistory, get_policy_for_key, read_policy_history
from controller.fleet.revisions.holds import is_manual
from controller.fleet.revisions.merges import why_unmerged
from controller.fleet.rollouts import jobs, preconditions
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.exceptions import Restrictions, get_restrictions, parse_exception_subject
from controller.fleet.state_view import StateView
from federation.events.features import is_understood
from federation.events.identifiers import Key
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.internal.v1.revisions_pb2 import RolloutStop
from souverix.v1.node_pb2 import Constraints
from souverix.v1.rollout_pb2 import RolloutStrategy


@dataclass(frozen=True, slots=True)
class Rollout:
    """The rollout of a policy or job, as the domain of `domain_rollout` sees it."""

    domain_rollout: DomainRollout
    strategy: RolloutStrategy
    #: The ID of the revision that is offered to the domain, or an empty string if there is none.
    revision: str = ""
    #: The ID of the revision that nodes move to, or an empty string for none.
    target: str = ""
    #: Where the decisions of `revision` are stored.
    id: RolloutId | None = None
    is_staged: bool = True
    #: Whether the target has passed all waves of the lead domain.
    is_stable: bool = False
    is_paused: bool = False
    is_aborted: bool = False
    stop_reason: str = ""
    #: The users who stopped the rollout, such as "paused by user:alice", or an empty string.
    stopped_by: str = ""
    #: Why the latest change is waiting for approval, or an empty string.
    approval_blocker: str = ""
    #: Why nodes wait for the merge of concurrent edits, or an empty string.
    merge_blocker: str = ""
    skips_waves: bool = False
    #: See `DomainRolloutRecord.epoch`.
    epoch: str = ""
    #: The air-gapped site that contains the domain, or an empty string.
    site: str = ""
    #: Whether the site must wait until a job has passed the waves of the connected domains.
    is_withheld: bool = False
    #: The active stops with which domains on the path have applied `onFailure` inside a site.
    site_stops: tuple[RolloutStop, ...] = ()
    history: PolicyHistory | None = field(default=None, compare=False)
    job: jobs.Job | None = field(default=None, compare=False)

    @property
    def lead_domain(self) -> str:
        """The domain that opens the waves and distributes the budget: the top of the site, or else the owner."""
        return self.site or self.domain_rollout.owner

    @property
    def is_lead(self) -> bool:
        """Whether the rollout's domain is the lead domain."""
        return self.domain_rollout.domain == self.lead_domain

    @property
    def initial_wave_count(self) -> int:
        """The number of waves that are open before a canary has soaked. A site starts with a single node."""
        return 0 if self.site else 1

    @property
    def stop_sources(self) -> list[RolloutId]:
        """The rollouts whose pauses and aborts apply: that of `revision`, and those of a merge revision's parents."""
        if self.id is None:
            return []
        revision = self.history.find(self.revision) if self.history else None
        parents = revision.parents if revision and revision.is_merge else ()
        return [self.id, *(self.id._replace(revision=parent) for parent in parents)]

    @property
    def local_stops(self) -> list[RolloutStop]:
        """The local stops of the domain and its ancestors that apply to `revision`. Aborts come first."""
        source = self.job or (self.history and self.history.find(self.revision))
        return source.decisions.local_stops if source else []

    def matches_record(self, record: DomainRolloutRecord) -> bool:
        """Returns whether a domain's record refers to the same current revision and target."""
        return bool(record.holder) and (record.revision, record.target) == (self.revision, self.target)


def read_rollout(state_view: StateView, domain_rollout: DomainRollout) -> Rollout | None:
    """Returns the `Rollout` of a domain rollout, or None if the job does not exist or the policy has never existed."""
    if domain_rollout.is_job:
        job = jobs.read_job(state_view, domain_rollout.name, domain_rollout.domain)
        return _build_job_rollout(domain_rollout, job) if job else None
    history = read_policy_history(state_view, domain_rollout.owner, domain_rollout.id, domain_rollout.domain)
    return _build_policy_rollout(state_view, domain_rollout, history) if history.latest else None


def owner_rollout_for_key(key: Key) -> DomainRollout | None:
    """Returns the owner domain's rollout for the policy or job that a key belongs to, or None for unrelated keys."""
    if domain_rollout := parse_exception_subject(key.domain, key.subject):
        return domain_rollout._replace(domain=domain_rollout.owner)
    if job := jobs.job_for_key(key):
        return DomainRollout(job[0], job[0], f"jobs/{job[1]}")
    if policy := get_policy_for_key(key):
        return DomainRollout(policy[0], policy[0], f"policies/{policy[1]}")
    return None


def read_rollout_record(state_view: StateView, domain_rollout: DomainRollout, domain: str) -> DomainRolloutRecord:
    """Returns a copy of a domain's progress record for a rollout, or an empty record if the domain has not
    written one.
    """
    return domain_rollout.key_in(domain).read(state_view) or DomainRolloutRecord()


def get_step_restrictions(
    state_view: StateView, rollout: Rollout, now_ms: int, *, is_rollback: bool = False
) -> Restrictions:
    """Returns the freezes and constraints that apply to a node's update to the target revision, or to its rollback.

    `now_ms` is the current time in milliseconds since the epoch, which determines whether an exception applies.
    """
    domain, name, history = rollout.domain_rollout.domain, rollout.domain_rollout.name, rollout.history
    if job := rollout.job:
        restrictions = jobs.get_job_restrictions(state_view, job, domain, now_ms)
    elif history is None or history.target is None or is_rollback:
        return get_restrictions(state_view, domain, name, now_ms)
    else:
        restrictions = preconditions.get_revision_restrictions(state_view, history.target, domain, now_ms)
    if not restrictions.has_exception:
        blockers = describe_unsupported(restrictions.levels)
        if not is_understood(rollout.strategy):  # For example, the strategy could require a second approval.
            blockers.append("the rollout strategy needs a newer controller")
        restrictions.levels.extend(ConstraintLevel(name, Constraints(), blocker=blocker) for blocker in blockers)
    return restrictions


def _build_policy_rollout(state_view: StateView, domain_rollout: DomainRollout, history: PolicyHistory) -> Rollout:
    current, target = history.offered, history.target
    # A site's state describes the revision that it runs. Approvals are up to the owner.
    approval_blocker = "" if history.site else preconditions.why_unapproved(history)
    merge_blocker = why_unmerged(state_view, history)
    if not merge_blocker and target and target.is_held_for_merge:
        merge_blocker = "the revision that merges concurrent edits awaits approval"
    if current is None:
        return Rollout(
            domain_rollout,
            history.strategy,
            is_staged=history.is_staged,
            is_stable=True,
            approval_blocker=approval_blocker,
            merge_blocker=merge_blocker,
            site=history.site,
            history=history,
        )
    return Rollout(
        domain_rollout,
        history.strategy,
        revision=current.id,
        target=id_or_empty(target),
        id=current.rollout,
        is_staged=history.is_staged,
        is_stable=target is None or target.has_passed_waves,
        is_paused=current.is_paused,
        is_aborted=current.is_aborted,
        stop_reason=_stop_reason(current.decisions),
        stopped_by=_name_stopping_users(current.decisions),
        approval_blocker=approval_blocker,
        merge_blocker=merge_blocker,
        # A bundle arrives long after the emergency, and the site may never have run the revision's content.
        skips_waves=current.skips_waves and not history.site,
        epoch=f"{current.id}/{(target or current).decisions.resumes}",
        site=history.site,
        site_stops=_find_site_stops(current.decisions),
        history=history,
    )


def _build_job_rollout(domain_rollout: DomainRollout, job: jobs.Job) -> Rollout:
    return Rollout(
        domain_rollout,
        job.spec.strategy,
        revision=job.revision,
        target=job.revision,
        id=job.rollout,
        is_stable=job.passed_ms is not None,
        is_paused=job.decisions.is_paused,
        is_aborted=job.decisions.has_abort,
        stop_reason=_stop_reason(job.decisions),
        stopped_by=_name_stopping_users(job.decisions),
        approval_blocker=jobs.why_unapproved(job),
        epoch=f"{job.revision}/{job.decisions.resumes}",
        site=job.site,
        is_withheld=job.is_withheld,
        site_stops=_find_site_stops(job.decisions),
        job=job,
    )


def _find_site_stops(decisions: DecisionLog) -> tuple[RolloutStop, ...]:
    return tuple(stop for stop in decisions.local_stops if not is_manual(stop))


def describe_local_stops(rollout: Rollout) -> str:
    """Describes a rollout's local stops. An ancestor's reason is omitted, because it can be about other domains."""
    descriptions = []
    stops = rollout.local_stops
    aborted_domains = {stop.domain for stop in stops if stop.abort}
    for stop in stops:
        if not stop.abort and stop.domain in aborted_domains:
            continue
        text = f"{'aborted' if stop.abort else 'paused'} in {stop.domain}"
        if stop.domain == rollout.domain_rollout.domain:
            text += f" by {stop.principal}" if is_manual(stop) else ""
            text += f": {stop.reason}" if stop.reason else ""
        descriptions.append(text)
    return "; ".join(dict.fromkeys(descriptions))


def _stop_reason(decisions: DecisionLog) -> str:
    return next((stop.reason for stop in decisions.stops if stop.reason), "")


def _name_stopping_users(decisions: DecisionLog) -> str:
    return ", ".join(
        f"{'aborted' if stop.abort else 'paused'} by {stop.principal}"
        for stop in decisions.stops
        # The reason of a pause that is inherited from an earlier revision already names the user.
        if is_manual(stop) and stop.principal not in stop.reason
    )
