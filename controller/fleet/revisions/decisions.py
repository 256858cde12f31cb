"""A decision log records the decisions about one rollout: approved, stable, paused, aborted or resumed.

Decisions only accumulate, so concurrent ones never conflict. A *stop* is a pause or an abort. A resume lists the IDs
of the stops that it clears, so it cannot clear a pause that its author had not seen. A downstream domain records stops
in its own event stream, even while it is disconnected. Its ancestors then *adopt* (copy) these stops, which propagates
them to the other domains.

A *local stop* applies only to the subtree of the downstream domain that records it. It is never adopted, and only a
local resume in the same domain lifts it. A domain keeps the local stops of all revisions of a policy in one record,
because a local stop can outlast its revision.

The functions that change decisions return a `DecisionLogDraft` for the caller to write.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from controller.fleet.domain_rules import path_to
from controller.fleet.state_view import StateView, committed_state, get_authority_table, optional_ms, timestamp
from federation.events.aspects import ROLLOUT_DECISION_LOG
from federation.events.identifiers import Aspect, Key
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.internal.v1.revisions_pb2 import RolloutApproval, RolloutDecisionLog, RolloutStop
from souverix.v1.rollout_pb2 import RolloutStrategy

#: The maximum length of the reason in a downstream domain's stop.
MAX_REASON_LENGTH: Final = 2000

#: The number of active local stops, and of lifted ones, that a domain retains for one policy or job.
MAX_LOCAL_STOPS: Final = 50

#: The maximum length of `DomainRolloutRecord.applied_revisions`.
MAX_APPLIED_REVISIONS: Final = 5

#: Distinguishes the UID of a job from the ID of a policy revision.
JOB_UID_PREFIX: Final = "job"

#: Drafts one event, given its domain, subject, aspect and body.
Writer = Callable[[str, str, Aspect[Any], Any], object]

DecisionLogDraft = tuple[Key[RolloutDecisionLog], RolloutDecisionLog]


class RolloutId(NamedTuple):
    """Identifies the rollout of one policy revision or job."""

    #: The domain of the policy or job.
    owner: str
    #: The ID of the policy or job.
    name: str
    #: The revision ID, or the job's UID.
    revision: str

    @property
    def subject(self) -> str:
        """The subject under which the owning domain stores the revision and its rollout status."""
        return f"revisions/{self.name}.{self.revision}"

    @property
    def stops_subject(self) -> str:
        """The subject under which downstream domains record their pauses and aborts."""
        return f"stops/{self.owner}.{self.name}.{self.revision}"

    @property
    def is_job(self) -> bool:
        """Whether the rollout belongs to a job."""
        return self.revision.startswith(JOB_UID_PREFIX)

    @property
    def local_subject(self) -> str:
        """The subject under which downstream domains record their local decisions. All revisions share it."""
        return f"stops/{self.owner}.{self.name}.{JOB_UID_PREFIX if self.is_job else 'policy'}"

    def key_in(self, domain: str) -> Key[RolloutDecisionLog]:
        """Returns the key under which a domain records its rollout decisions (approvals, pauses and aborts)."""
        subject = self.subject if domain == self.owner else self.stops_subject
        return Key(domain, subject, ROLLOUT_DECISION_LOG)


class DecisionLog(NamedTuple):
    """The decisions of a rollout as one domain sees them. `RolloutDecisionLog` describes the fields."""

    approval: RolloutApproval | None
    stable_ms: int | None
    #: The active pauses and aborts. Aborts come first, and each kind is sorted oldest first.
    stops: tuple[RolloutStop, ...]
    #: The IDs of the stops that a resume has cleared.
    resumed_stops: tuple[int, ...]
    #: Includes local resumes.
    resumes: int
    retries: int
    local_retries: int = 0

    @property
    def is_paused(self) -> bool:
        """Whether a pause or an abort is active."""
        return bool(self.stops)

    @property
    def has_abort(self) -> bool:
        """Whether an abort is active."""
        return any(stop.abort for stop in self.stops)

    @property
    def local_stops(self) -> list[RolloutStop]:
        """The active stops that apply only to a subtree."""
        return [stop for stop in self.stops if stop.is_local]

    def with_stops(self, stops: Iterable[RolloutStop]) -> DecisionLog:
        """Returns a copy in which `stops` are active too."""
        return self._replace(stops=_sort_stops((*self.stops, *stops)))


def parse_generation(revision_id: str) -> int:
    """Returns the number in a revision ID, or 0 if the ID is malformed."""
    digits = revision_id.partition("-")[0]
    return int(digits) if digits.isdecimal() and len(digits) < 20 else 0


def read_decisions(state_view: StateView, rollout: RolloutId, domain: str = "") -> DecisionLog:
    """Returns a rollout's decisions: its approval, promotion, pauses and aborts.

    The result includes the pauses and aborts of every domain on the path from the owning domain down to `domain`,
    including their local stops.
    """
    decisions = _merge_decisions(state_view, rollout.key_in(rollout.owner))
    _add_stops(decisions, _stops_in(state_view, rollout, _path_below(state_view, rollout.owner, domain)))
    local_decisions = read_local_decisions(state_view, rollout, domain)
    local_stops = (stop for stop in local_decisions.stops if stop.revision == rollout.revision)
    return DecisionLog(
        approval=decisions.approval if decisions.HasField("approval") else None,
        stable_ms=optional_ms(decisions, "stable_time"),
        stops=_sort_stops((*decisions.stops, *local_stops)),
        resumed_stops=tuple(decisions.resumed_stops),
        resumes=decisions.resumes + local_decisions.resumes,
        retries=decisions.retries,
        local_retries=local_decisions.retries,
    )


class LocalDecisionLog(NamedTuple):
    """The local decisions about all rollouts of a policy or job that apply in one domain."""

    stops: list[RolloutStop]
    resumes: int
    retries: int


def read_local_decisions(state_view: StateView, rollout: RolloutId, domain: str) -> LocalDecisionLog:
    """Returns the local decisions of `domain` and its ancestors about any revision of a rollout's policy or job.

    Each stop's principal is the one that the recording domain claims.
    """
    stops: list[RolloutStop] = []
    resumes = retries = 0
    for ancestor in _path_below(state_view, rollout.owner, domain):
        key = Key(ancestor, rollout.local_subject, ROLLOUT_DECISION_LOG)
        if not state_view.siblings(key):
            continue
        decisions = _merge_decisions(state_view, key)
        resumes, retries = resumes + decisions.resumes, retries + decisions.retries
        stops += (
            RolloutStop(
                id=stop.id,
                abort=stop.abort,
                reason=stop.reason[:MAX_REASON_LENGTH],
                principal=stop.principal[:MAX_REASON_LENGTH],
                domain=ancestor,
                time=timestamp(stop.time.ToMilliseconds()),
                revision=stop.revision[:MAX_REASON_LENGTH],
                applied_revisions=stop.applied_revisions[:MAX_APPLIED_REVISIONS],
                is_local=True,
                replaced_generation=stop.replaced_generation,
            )
            for stop in decisions.stops[-MAX_LOCAL_STOPS:]
        )
    # The counters are stored in 32-bit fields, and a faulty domain must not make them overflow.
    return LocalDecisionLog(stops, resumes % 2**32, retries % 2**32)


def draft_stop(
    state_view: StateView,
    rollout: RolloutId,
    domain: str,
    *,
    cause: str,
    abort: bool,
    reason: str,
    principal: str,
    now_ms: int,
) -> DecisionLogDraft | None:
    """Drafts a pause or an abort of a rollout.

    Args:
        state_view: The state to read.
        rollout: The rollout to stop.
        domain: The domain that records the stop.
        cause: A deduplication key.
        abort: Whether to abort instead of pausing.
        reason: The explanation shown to users.
        principal: The user or controller that stops the rollout.

    Returns:
        The draft, or None if the domain has already recorded this stop, even if the rollout was resumed since.
    """
    stop = RolloutStop(
        id=_derive_stop_id(domain, cause, abort),
        abort=abort,
        reason=reason,
        principal=principal,
        domain=domain,
        time=timestamp(now_ms),
    )
    return _with_stops(state_view, rollout, domain, [stop])


def draft_local_stop(
    state_view: StateView,
    rollout: RolloutId,
    domain: str,
    *,
    cause: str,
    abort: bool,
    reason: str,
    principal: str,
    now_ms: int,
    rollout_record: DomainRolloutRecord,
    finished_revisions: Sequence[str],
) -> DecisionLogDraft | None:
    """Drafts a pause or an abort for the subtree of `domain`, which must be a descendant of the rollout's owner.

    The revision need not have been replicated yet. The stop replaces the principal's earlier stop of the same kind and
    revision. `rollout_record` is the domain's record of the rollout, and `finished_revisions` is the result of
    `list_finished_revisions`. They determine the rollback target of an abort. See `draft_stop` for the other arguments.

    Returns:
        The draft, or None if the domain has already recorded this stop since the last local retry.
    """
    key = Key(domain, rollout.local_subject, ROLLOUT_DECISION_LOG)
    decisions = _merge_decisions(state_view, key)
    retries = read_local_decisions(state_view, rollout, domain).retries
    # During a rollback, the record's remaining work is not evidence against the rollback target.
    is_unfinished = rollout_record.revision == rollout.revision and has_remaining_work(rollout_record)
    applied_revisions = [
        revision
        for revision in rollout_record.applied_revisions
        if not (is_unfinished and revision == rollout.revision)
    ]
    applied_revisions += finished_revisions
    stop = RolloutStop(
        id=_derive_stop_id(domain, f"{rollout.revision}\0{retries}\0{cause}", abort),
        abort=abort,
        reason=reason,
        principal=principal,
        domain=domain,
        time=timestamp(now_ms),
        revision=rollout.revision,
        applied_revisions=list(dict.fromkeys(applied_revisions))[:MAX_APPLIED_REVISIONS],
        is_local=True,
    )
    if stop.id in (*decisions.resumed_stops, *(active.id for active in decisions.stops)):
        return None
    other_stops = [
        other
        for other in decisions.stops
        if (other.principal, other.abort, other.revision) != (principal, abort, rollout.revision)
    ]
    return key, RolloutDecisionLog(
        stops=[*other_stops, stop][-MAX_LOCAL_STOPS:],
        resumed_stops=decisions.resumed_stops,
        resumes=decisions.resumes,
        retries=decisions.retries,
    )


def has_remaining_work(rollout_record: DomainRolloutRecord) -> bool:
    """Returns whether a node in the record's subtree still needs the target, is updating to it, or has failed to."""
    return bool(rollout_record.has_changes or rollout_record.used or rollout_record.failures)


def draft_local_resume(
    state_view: StateView, rollout: RolloutId, domain: str, *, retry: bool = False
) -> DecisionLogDraft:
    """Drafts a resume that lifts all local stops of `domain`, but not those of its ancestors or descendants.

    If `retry` is true, the nodes in the subtree on which the rollout has failed try again.
    """
    key = Key(domain, rollout.local_subject, ROLLOUT_DECISION_LOG)
    decisions = _merge_decisions(state_view, key)
    resumed_ids = [*decisions.resumed_stops, *(stop.id for stop in decisions.stops)]
    return key, RolloutDecisionLog(
        resumed_stops=resumed_ids[-MAX_LOCAL_STOPS:],
        resumes=(decisions.resumes + 1) % 2**32,
        retries=(decisions.retries + retry) % 2**32,
    )


def draft_replaced_stops(
    state_view: StateView, rollout: RolloutId, domain: str, generations_by_stop: Mapping[int, int]
) -> DecisionLogDraft:
    """Drafts a write that sets `RolloutStop.replaced_generation` in some of the local stops of `domain`."""
    key = Key(domain, rollout.local_subject, ROLLOUT_DECISION_LOG)
    decisions = _merge_decisions(state_view, key)
    for stop in decisions.stops:
        stop.replaced_generation = generations_by_stop.get(stop.id, stop.replaced_generation)
    return key, decisions


def draft_adoption(state_view: StateView, rollout: RolloutId, domain: str) -> DecisionLogDraft | None:
    """Drafts a write that copies the pauses and aborts of subdomains into `domain`. Returns None if none are new."""
    return _with_stops(state_view, rollout, domain, _descendant_stops(state_view, rollout, domain))


def draft_resume(
    state_view: StateView,
    rollout: RolloutId,
    *,
    is_stable: bool = False,
    retry: bool = False,
    inherited: Iterable[RolloutStop] = (),
) -> DecisionLogDraft:
    """Drafts a resume that clears every pause known to this controller.

    If `is_stable` is true, aborts are cleared too. If `retry` is true, a job runs again on the nodes where it failed.
    `inherited` contains the pauses that the rollout inherits from earlier revisions.
    """
    key, decisions = _owner_decisions(state_view, rollout)
    _add_stops(decisions, (*inherited, *_descendant_stops(state_view, rollout, rollout.owner)))
    for stop in [active for active in decisions.stops if is_stable or not active.abort]:
        decisions.resumed_stops.append(stop.id)
        decisions.stops.remove(stop)
    decisions.resumes = (decisions.resumes + 1) % 2**32
    decisions.retries = (decisions.retries + retry) % 2**32
    return key, decisions


def draft_promotion(state_view: StateView, rollout: RolloutId, now_ms: int) -> DecisionLogDraft | None:
    """Drafts a write that marks a rollout as stable. Returns None if the rollout is already stable."""
    key, decisions = _owner_decisions(state_view, rollout)
    if decisions.HasField("stable_time"):
        return None
    decisions.stable_time.FromMilliseconds(now_ms)
    return key, decisions


def draft_approval(
    state_view: StateView, rollout: RolloutId, approver: str, strategy: RolloutStrategy, now_ms: int
) -> DecisionLogDraft:
    """Drafts an approval that covers the rollout and `strategy`."""
    key, decisions = _owner_decisions(state_view, rollout)
    approval = RolloutApproval(
        approver=approver,
        approve_time=timestamp(max(now_ms, decisions.approval.approve_time.ToMilliseconds() + 1)),
        strategy=strategy,
    )
    decisions.approval.CopyFrom(approval)
    return key, decisions


def _derive_stop_id(domain: str, cause: str, abort: bool) -> int:
    digest = hashlib.sha256(f"{domain}\0{cause}\0{abort}".encode()).digest()
    return int.from_bytes(digest[:8], "big")


def _sort_stops(stops: Iterable[RolloutStop]) -> tuple[RolloutStop, ...]:
    return tuple(sorted(stops, key=lambda stop: (not stop.abort, stop.time.ToMilliseconds(), stop.id)))


def _path_below(state_view: StateView, owner: str, domain: str) -> Sequence[str]:
    """Returns the domains on the path from `owner` down to `domain`, without `owner`."""
    path = path_to(state_view, domain) if domain else ()
    return path[path.index(owner) + 1 :] if owner in path else ()


def _owner_decisions(state_view: StateView, rollout: RolloutId) -> DecisionLogDraft:
    key = rollout.key_in(rollout.owner)
    return key, _merge_decisions(state_view, key)


def _merge_decisions(state_view: StateView, key: Key[RolloutDecisionLog]) -> RolloutDecisionLog:
    """Combines the concurrent values of a key into a new message."""
    values = [
        write.body() for write in sorted(state_view.siblings(key), key=lambda sibling: (sibling.hlc, sibling.dot))
    ]
    if len(values) < 2:
        return values[0] if values else RolloutDecisionLog()

    def collect_field(field: Any) -> list[Any]:
        return [getattr(value, field) for value in values if value.HasField(field)]

    merged_decisions = RolloutDecisionLog(
        approval=max(
            collect_field("approval"), key=lambda approval: approval.approve_time.ToMilliseconds(), default=None
        ),
        stable_time=min(
            collect_field("stable_time"), key=lambda stable_time: stable_time.ToMilliseconds(), default=None
        ),
        resumed_stops=sorted({stop for value in values for stop in value.resumed_stops}),
        resumes=max(value.resumes for value in values),
        retries=max(value.retries for value in values),
    )
    _add_stops(merged_decisions, (stop for value in values for stop in value.stops))
    return merged_decisions


def _add_stops(decisions: RolloutDecisionLog, stops: Iterable[RolloutStop]) -> None:
    """Adds pauses and aborts to `decisions`, skipping duplicates and entries that a resume has cleared."""
    known_ids = {*decisions.resumed_stops, *(stop.id for stop in decisions.stops)}
    decisions.stops.extend({stop.id: stop for stop in stops if stop.id not in known_ids}.values())


def _with_stops(
    state_view: StateView, rollout: RolloutId, domain: str, stops: Iterable[RolloutStop]
) -> DecisionLogDraft | None:
    """Drafts a write that adds pauses and aborts to a domain's record. Returns None if there is nothing to add.

    Entries that a resume has cleared are removed. To keep the record small in a large fleet, a subdomain's entry is
    skipped if an equally strict entry is already active.
    """
    key = rollout.key_in(domain)
    decisions, resumed_ids = (
        _merge_decisions(state_view, key),
        set(_owner_decisions(state_view, rollout)[1].resumed_stops),
    )
    active_stops = [existing_stop for existing_stop in decisions.stops if existing_stop.id not in resumed_ids]
    previous_count = len(active_stops)
    for stop in stops:
        is_adopted = stop.domain != domain
        is_redundant = any(
            existing_stop.id == stop.id or (is_adopted and existing_stop.abort >= stop.abort)
            for existing_stop in active_stops
        )
        if not is_redundant and stop.id not in resumed_ids:
            active_stops.append(stop)
    if len(active_stops) == previous_count:
        return None
    new_decisions = RolloutDecisionLog(stops=active_stops)
    decisions.ClearField("stops")
    decisions.MergeFrom(new_decisions)
    return key, decisions


def _descendant_stops(state_view: StateView, rollout: RolloutId, domain: str) -> list[RolloutStop]:
    """Returns the pauses and aborts recorded by the subdomains of `domain`."""
    tree = get_authority_table(state_view)
    writers = committed_state(state_view).domains_of_subject.get(rollout.stops_subject, ())
    descendants = sorted(writer for writer in writers if writer != domain and tree.is_within(writer, domain))
    return _stops_in(state_view, rollout, descendants)


def _stops_in(state_view: StateView, rollout: RolloutId, domains: Iterable[str]) -> list[RolloutStop]:
    """Returns the pauses and aborts recorded in `domains`.

    The stored principal cannot be trusted, so each entry is attributed to the controller that wrote it.
    """
    return [
        RolloutStop(
            id=stop.id,
            abort=stop.abort,
            reason=stop.reason[:MAX_REASON_LENGTH],
            principal=f"controller:{write.origin.controller}",
            domain=domain,
            time=timestamp(stop.time.ToMilliseconds()),
        )
        for domain in domains
        for write in state_view.siblings(rollout.key_in(domain))
        for stop in write.body().stops
    ]
