"""Stores the brakes of policies without a rollout strategy. `controller/fleet/assignment/attempts.py` has the rules.

A *brake* keeps one controller from offering one revision. The controller records it in its own domain, or in the
policy's domain if that is further down, so it needs no upstream controller. Unlike a local stop, a brake does not apply
to the nodes of child controllers, and never outlasts its revision.

The record is a decision log with a subject of its own, which controllers of release 0.1.0 replicate but never read.
"""

import hashlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from controller.fleet.revisions.decisions import MAX_LOCAL_STOPS, MAX_REASON_LENGTH, DecisionLogDraft, RolloutId
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.state_view import StateView, committed_state, get_authority_table, timestamp
from federation.events.aspects import ROLLOUT_DECISION_LOG
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from souverix.internal.v1.revisions_pb2 import RolloutDecisionLog, RolloutStop

#: Takes the place of the revision ID in the record's subject.
_SUBJECT_SUFFIX: Final = "brake"


class Brake(NamedTuple):
    """One controller's brake for one unstaged revision, engaged or not. Each release starts a new one."""

    #: The domain that records the brake.
    domain: str
    rollout: RolloutId
    #: When the revision took effect or the brake was released, in milliseconds since the epoch.
    start_ms: int
    #: Whether a retry set `start_ms`.
    follows_retry: bool
    #: When the brake was engaged, in milliseconds since the epoch, or None.
    engaged_ms: int | None = None
    #: Why the brake was engaged. It can be about any node in the subtree of `domain`.
    reason: str = ""

    @property
    def remedy(self) -> str:
        """The command that releases the brake."""
        owner, policy, _ = self.rollout
        return f"souverixctl rollout retry {owner}/{policy}" + ("" if self.domain == owner else f" --in {self.domain}")


def read_brake(state_view: StateView, history: PolicyHistory) -> Brake | None:
    """Returns the brake that applies to the nodes of `history.domain`, or None if the policy has no baseline.

    A later revision with a strategy leaves the brake in place, because nodes get the baseline until their wave.
    """
    if (revision := history.baseline) is None:
        return None
    tree = get_authority_table(state_view)
    served_domain = tree.find_domain_served_by(next(iter(tree.controllers_on_path(history.domain)), ""))
    domain = served_domain if served_domain and tree.is_within(served_domain, history.owner) else history.owner
    brake = Brake(domain, revision.rollout, revision.time_ms, revision.is_retry)
    writes = state_view.siblings(_get_key(brake))
    records = [write.body() for write in writes]
    released_ids = {stop_id for record in records for stop_id in record.resumed_stops}
    for stop in (stop for record in records for stop in record.stops):
        if stop.revision == revision.id and stop.id not in released_ids:
            return brake._replace(engaged_ms=stop.time.ToMilliseconds(), reason=stop.reason[:MAX_REASON_LENGTH])
    release_times_ms = (hlc_to_ms(write.hlc) for write, record in zip(writes, records, strict=True) if not record.stops)
    release_ms = max(release_times_ms, default=0)
    return brake._replace(start_ms=release_ms, follows_retry=True) if release_ms > brake.start_ms else brake


def read_engaged_brake(state_view: StateView, history: PolicyHistory) -> Brake | None:
    """Like `read_brake`, but returns None unless the brake is engaged, and its revision is still the current one."""
    brake = None if history.is_staged else read_brake(state_view, history)
    return brake if brake and brake.engaged_ms is not None else None


def iter_engaged_brakes(state_view: StateView, history: PolicyHistory) -> Iterator[Brake]:
    """Yields the engaged brakes of a policy that `history.domain` and its descendants have recorded."""
    tree, subject = get_authority_table(state_view), _get_subject(history.owner, history.policy)
    for domain in sorted(committed_state(state_view).domains_of_subject.get(subject, ())):
        if domain in tree.records and tree.is_within(domain, history.domain):
            domain_history = read_policy_history(state_view, history.owner, history.policy, domain)
            if (brake := read_engaged_brake(state_view, domain_history)) and brake.domain == domain:
                yield brake


def draft_brake(brake: Brake, reason: str, principal: str, now_ms: int) -> DecisionLogDraft:
    """Drafts the write that engages a brake."""
    key = _get_key(brake)
    stop = RolloutStop(
        id=int.from_bytes(hashlib.sha256(f"{brake.rollout.revision}\0{brake.start_ms}".encode()).digest()[:8]),
        reason=reason[:MAX_REASON_LENGTH],
        principal=principal,
        domain=brake.domain,
        time=timestamp(now_ms),
        revision=brake.rollout.revision,
        is_local=True,
    )
    return key, RolloutDecisionLog(stops=[stop])


def draft_release(state_view: StateView, history: PolicyHistory) -> DecisionLogDraft | None:
    """Drafts the write that releases the brake which `history.domain` has recorded, or returns None if it has none."""
    brake = read_engaged_brake(state_view, history)
    if brake is None or brake.domain != history.domain:
        return None
    key = _get_key(brake)
    stop_ids = [stop.id for write in state_view.siblings(key) for stop in write.body().stops]
    return key, RolloutDecisionLog(resumed_stops=stop_ids[-MAX_LOCAL_STOPS:])


def _get_key(brake: Brake) -> Key[RolloutDecisionLog]:
    return Key(brake.domain, _get_subject(brake.rollout.owner, brake.rollout.name), ROLLOUT_DECISION_LOG)


def _get_subject(owner: str, policy: str) -> str:
    return RolloutId(owner, policy, _SUBJECT_SUFFIX).stops_subject
