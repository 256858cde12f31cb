"""One revision of a policy, with its status in a domain. See `history.py` for the terms."""

from dataclasses import dataclass
from functools import cached_property

from controller.fleet.revisions.branches import Branch, is_merge
from controller.fleet.revisions.decisions import DecisionLog, RolloutId, parse_generation
from controller.fleet.revisions.holds import Hold, is_manual
from souverix.internal.v1.revisions_pb2 import RevisionRecord
from souverix.v1.policy_pb2 import PolicySpec


@dataclass(frozen=True, eq=False)
class Revision:
    """A policy revision, with its approval, and its rollout status in one domain. Its messages must not be modified."""

    owner: str
    policy: str
    id: str
    record: RevisionRecord
    decisions: DecisionLog
    #: Whether the revision lost a conflict.
    is_loser: bool
    #: The users' pauses and aborts that stop this revision, including those of earlier revisions. See `holds.py`.
    holds: tuple[Hold, ...] = ()
    #: The air-gapped site that contains the domain, or an empty string.
    site: str = ""
    #: When the revision passed the waves of `site`, or None.
    site_passed_ms: int | None = None
    #: Whether `site` may start the revision before it is stable.
    is_cleared_for_site: bool = False
    #: Whether this is the target of `site`, and a withheld revision deletes the policy or restores earlier content.
    is_being_undone: bool = False
    #: The branches that the revision merges. Empty if it follows a single revision.
    branches: tuple[Branch, ...] = ()
    #: The IDs of the retained revisions that merge with this one by field.
    concurrent_ids: frozenset[str] = frozenset()
    #: Whether nodes must not get the revision, because a concurrent revision reached them first.
    is_sidelined: bool = False
    #: Whether this is the target, and nodes keep their revisions until a merge revision exists and is approved.
    is_held_for_merge: bool = False

    @property
    def generation(self) -> int:
        """The revision number at the start of the ID. Concurrent edits can have the same number."""
        return parse_generation(self.id)

    @property
    def rollout(self) -> RolloutId:
        """The ID of the revision's rollout."""
        return RolloutId(self.owner, self.policy, self.id)

    @cached_property
    def spec(self) -> PolicySpec:
        """The policy's content and rollout strategy at the time of the edit."""
        return self.record.spec

    @cached_property
    def is_staged(self) -> bool:
        """Whether the policy had a rollout strategy when the revision was created."""
        return self.spec.HasField("strategy")

    @property
    def is_deletion(self) -> bool:
        """Whether the revision deletes the policy."""
        return self.record.deleted

    @property
    def is_retry(self) -> bool:
        """Whether the revision repeats the previous revision in order to retry failed nodes."""
        return self.record.is_retry

    @property
    def is_undo(self) -> bool:
        """Whether the revision restores the content of an earlier revision."""
        return self.record.is_undo

    @property
    def is_merge(self) -> bool:
        """Whether this is a merge revision. An edit that comes before the merge revision has branches too."""
        return bool(self.branches) and is_merge(self.record)

    @property
    def parents(self) -> list[str]:
        """The IDs of the concurrent revisions that this revision merges."""
        return [branch[0] for branch in self.branches]

    @property
    def skips_waves(self) -> bool:
        """Whether all waves are open from the start."""
        return self.record.skip_waves

    @cached_property
    def time_ms(self) -> int:
        """The approval time, or the creation time if the revision has no approval."""
        approval = self.decisions.approval
        return (approval.approve_time if approval else self.record.create_time).ToMilliseconds()

    @cached_property
    def stable_ms(self) -> int | None:
        """When the revision finished rolling out, regardless of approval, or None if it has not finished.

        For a revision without a rollout strategy, this is the creation time.
        """
        if not self.is_staged:
            return self.record.create_time.ToMilliseconds()
        # A site must follow an abort of a revision that no other domain regards as stable.
        if self.decisions.stable_ms is None and not self.decisions.has_abort:
            return self.site_passed_ms
        return self.decisions.stable_ms

    @property
    def has_passed_waves(self) -> bool:
        """Whether the domain's nodes may get the revision in any order. A site runs the waves of a stable one again."""
        is_untested_here = self.site and self.is_staged and self.site_passed_ms is None
        return self.is_stable and not is_untested_here

    @property
    def is_stopped_midway(self) -> bool:
        """Whether a local stop is active, other than a pause after the subtree had finished with the revision."""
        return any(stop.abort or self.id not in stop.applied_revisions for stop in self.decisions.local_stops)

    @property
    def needs_approval(self) -> bool:
        """Whether the policy or its domain required approval when the revision was created."""
        return self.record.needs_approval or bool(self.record.approval_domain)

    @property
    def is_under_review(self) -> bool:
        """Whether changes to the strategy take effect only with an approval."""
        return self.needs_approval or self.decisions.approval is not None

    @cached_property
    def is_approved(self) -> bool:
        """Whether the revision has an approval, or needs none."""
        return self.decisions.approval is not None or not self.needs_approval

    @property
    def is_stable(self) -> bool:
        """Whether the revision is approved, has passed all waves, and was not aborted locally."""
        return self.is_approved and self.stable_ms is not None and not self.is_aborted

    @cached_property
    def is_aborted(self) -> bool:
        """Whether the revision was aborted.

        The owner's abort of a stable revision only pauses it, and so does a user's local abort of an enforced revision.
        """
        return any(
            not (self.spec.enforced and is_manual(stop)) if stop.is_local else self.stable_ms is None
            for stop in self.decisions.stops
            if stop.abort
        )

    @property
    def is_paused(self) -> bool:
        """Whether a pause, an abort or a pending merge keeps further nodes from starting the revision."""
        return self.decisions.is_paused or self.is_held_for_merge
