"""Marks record the decisions about one rollout: approved, stable, paused, aborted, resumed.

Marks only accumulate, so concurrent decisions never conflict. A resume names the stops that it lifts, and so cannot
lift a pause that its author had not seen. A downstream domain records stops in its own stream, also while it is
disconnected. Its ancestors adopt them, which is how the other domains learn of them.

The functions that change marks return a `Draft` for the caller to write.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from controller.fleet.domain_rules import path_to
from controller.fleet.facts import (
    Facts,
    committed_state,
    get_authority_table,
    optional_ms,
    timestamp,
)
from controller.fleet.revisions.approvals import after_requirements_ms
from federation.events.aspects import ROLLOUT_MARKS
from federation.events.identifiers import Aspect, Key
from souverix.internal.v1.revisions_pb2 import (
    EmergencyOverride,
    RolloutApproval,
    RolloutMarks,
    RolloutStop,
)
from souverix.v1.rollout_pb2 import RolloutStrategy

#: The maximum length of the reason in a downstream domain's stop.
MAX_REASON_LENGTH: Final = 2000

#: Drafts one event, given its domain, subject, aspect and body.
Writer = Callable[[str, str, Aspect[Any], Any], object]

Draft = tuple[Key[RolloutMarks], RolloutMarks]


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
        """The subject of the revision and its marks in the owner's domain."""
        return f"revisions/{self.name}.{self.revision}"

    @property
    def stops_subject(self) -> str:
        """The subject under which downstream domains record their stops."""
        return f"stops/{self.owner}.{self.name}.{self.revision}"

    def key_in(self, domain: str) -> Key[RolloutMarks]:
        """Returns the key under which a domain records its marks."""
        subject = self.subject if domain == self.owner else self.stops_subject
        return Key(domain, subject, ROLLOUT_MARKS)


class Marks(NamedTuple):
    """The marks of a rollout as one domain sees them. `RolloutMarks` describes the fields."""

    approval: RolloutApproval | None
    stable_ms: int | None
    #: The stops that have not been lifted: aborts first, then the oldest first.
    stops: tuple[RolloutStop, ...]
    resumes: int
    retries: int
    emergency: EmergencyOverride | None
    is_exempt: bool

    @property
    def is_paused(self) -> bool:
        """Whether a pause or an abort is active."""
        return bool(self.stops)

    @property
    def has_abort(self) -> bool:
        """Whether an abort is active."""
        return any(each.abort for each in self.stops)

    @property
    def approved_emergency(self) -> EmergencyOverride | None:
        """The emergency override that the approval covers, if any."""
        approval = self.approval
        return approval.emergency if approval and approval.HasField("emergency") else None


def marks_of(facts: Facts, rollout: RolloutId, domain: str = "") -> Marks:
    """Returns the owner's marks, with the stops of the domains on the path down to `domain`."""
    marks = _merged(facts, rollout.key_in(rollout.owner))
    path = path_to(facts, domain) if domain else ()
    downstream = path[path.index(rollout.owner) + 1 :] if rollout.owner in path else ()
    _add_stops(marks, _stops_in(facts, rollout, downstream))
    stops = sorted(marks.stops, key=lambda s: (not s.abort, s.time.ToMilliseconds(), s.id))
    return Marks(
        approval=marks.approval if marks.HasField("approval") else None,
        stable_ms=optional_ms(marks, "stable_time"),
        stops=tuple(stops),
        resumes=marks.resumes,
        retries=marks.retries,
        emergency=marks.emergency if marks.HasField("emergency") else None,
        is_exempt=marks.is_exempt,
    )


def stopped(
    facts: Facts,
    rollout: RolloutId,
    domain: str,
    *,
    cause: str,
    abort: bool,
    reason: str,
    principal: str,
    now_ms: int,
) -> Draft | None:
    """Pauses or aborts a rollout in a domain. Returns None if `cause` has stopped it there before, even if resumed."""
    digest = hashlib.sha256(f"{domain}\0{cause}\0{abort}".encode()).digest()
    stop = RolloutStop(
        id=int.from_bytes(digest[:8], "big"),
        abort=abort,
        reason=reason,
        principal=principal,
        domain=domain,
        time=timestamp(now_ms),
    )
    return _with_stops(facts, rollout, domain, [stop])


def adopted(facts: Facts, rollout: RolloutId, domain: str) -> Draft | None:
    """Copies the stops of a domain's descendants into the domain. Returns None if there are no new ones."""
    return _with_stops(facts, rollout, domain, _stops_below(facts, rollout, domain))


def resumed(
    facts: Facts, rollout: RolloutId, *, is_stable: bool = False, retry: bool = False
) -> Draft:
    """Lifts every pause that is known here, including the aborts of a revision that `is_stable`.

    With `retry`, a job also runs again on the nodes where it failed.
    """
    key, marks = _owner_marks(facts, rollout)
    _add_stops(marks, _stops_below(facts, rollout, rollout.owner))
    for stop in [each for each in marks.stops if is_stable or not each.abort]:
        marks.resumed_stops.append(stop.id)
        marks.stops.remove(stop)
    marks.resumes += 1
    marks.retries += retry
    return key, marks


def promoted(facts: Facts, rollout: RolloutId, now_ms: int) -> Draft | None:
    """Marks a rollout as stable. Returns None if it already is."""
    key, marks = _owner_marks(facts, rollout)
    if marks.HasField("stable_time"):
        return None
    marks.stable_time.FromMilliseconds(after_requirements_ms(facts, rollout.owner, now_ms))
    return key, marks


def approved(
    facts: Facts, rollout: RolloutId, approver: str, strategy: RolloutStrategy, now_ms: int
) -> Draft:
    """Approves a rollout together with `strategy` and its present emergency override."""
    key, marks = _owner_marks(facts, rollout)
    approval = RolloutApproval(
        approver=approver,
        approve_time=timestamp(max(now_ms, marks.approval.approve_time.ToMilliseconds() + 1)),
        strategy=strategy,
        emergency=marks.emergency if marks.HasField("emergency") else None,
    )
    marks.approval.CopyFrom(approval)
    return key, marks


def overridden(facts: Facts, rollout: RolloutId, emergency: EmergencyOverride) -> Draft:
    """Declares an emergency override for a rollout."""
    key, marks = _owner_marks(facts, rollout)
    marks.emergency.CopyFrom(emergency)
    return key, marks


def exempted(facts: Facts, rollout: RolloutId) -> Draft:
    """Exempts a revision from the approval requirements of domains."""
    key, marks = _owner_marks(facts, rollout)
    marks.is_exempt = True
    return key, marks


def _owner_marks(facts: Facts, rollout: RolloutId) -> Draft:
    key = rollout.key_in(rollout.owner)
    return key, _merged(facts, key)


def _merged(facts: Facts, key: Key[RolloutMarks]) -> RolloutMarks:
    """Combines the concurrent values of a key into a new message."""
    values = [each.body() for each in sorted(facts.siblings(key), key=lambda w: (w.stamp, w.dot))]
    if len(values) < 2:
        return values[0] if values else RolloutMarks()

    def present(field: Any) -> list[Any]:
        return [getattr(each, field) for each in values if each.HasField(field)]

    merged = RolloutMarks(
        approval=max(
            present("approval"), key=lambda a: a.approve_time.ToMilliseconds(), default=None
        ),
        stable_time=min(present("stable_time"), key=lambda t: t.ToMilliseconds(), default=None),
        resumed_stops=sorted({stop for each in values for stop in each.resumed_stops}),
        resumes=max(each.resumes for each in values),
        retries=max(each.retries for each in values),
        emergency=next(reversed(present("emergency")), None),
        is_exempt=any(each.is_exempt for each in values),
    )
    _add_stops(merged, (stop for each in values for stop in each.stops))
    return merged


def _add_stops(marks: RolloutMarks, stops: Iterable[RolloutStop]) -> None:
    known = {*marks.resumed_stops, *(each.id for each in marks.stops)}
    marks.stops.extend({each.id: each for each in stops if each.id not in known}.values())


def _with_stops(
    facts: Facts, rollout: RolloutId, domain: str, stops: Iterable[RolloutStop]
) -> Draft | None:
    """Adds stops to a domain's marks, and drops the lifted ones.

    A descendant's stop is skipped if an equally strict one is active, so that the marks stay small in a large fleet.
    """
    key = rollout.key_in(domain)
    marks, lifted = _merged(facts, key), set(_owner_marks(facts, rollout)[1].resumed_stops)
    active = [each for each in marks.stops if each.id not in lifted]
    count = len(active)
    for stop in stops:
        is_adopted = stop.domain != domain
        is_redundant = any(
            each.id == stop.id or (is_adopted and each.abort >= stop.abort) for each in active
        )
        if not is_redundant and stop.id not in lifted:
            active.append(stop)
    if len(active) == count:
        return None
    added = RolloutMarks(stops=active)
    marks.ClearField("stops")
    marks.MergeFrom(added)
    return key, marks


def _stops_below(facts: Facts, rollout: RolloutId, domain: str) -> list[RolloutStop]:
    tree = get_authority_table(facts)
    writers = committed_state(facts).domains_of_subject.get(rollout.stops_subject, ())
    below = sorted(each for each in writers if each != domain and tree.is_within(each, domain))
    return _stops_in(facts, rollout, below)


def _stops_in(facts: Facts, rollout: RolloutId, domains: Iterable[str]) -> list[RolloutStop]:
    """Returns the stops of downstream domains. Each is attributed to its actual writer, whatever it claims."""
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
        for write in facts.siblings(rollout.key_in(domain))
        for stop in write.body().stops
    ]
