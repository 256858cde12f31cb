"""Merged values that a controller does not see, because it was rolled back to, or has joined with, release 0.1.0.

Such a controller lets one of the concurrent writes win, and so loses the other writes' changes until a write stores
the merged value.
"""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.skew.builds import read_build
from controller.fleet.skew_admission import find_lagging_controllers, format_builds
from controller.fleet.stamping import FIELD_MERGE_LEVEL
from controller.fleet.state_view import StateView, committed_state, summarize_names
from federation.events.aspects import CONFLICT, CONTROLLER_BUILD, EXISTENCE
from federation.events.identifiers import Key
from federation.events.merge import pick_winner
from federation.fields.documents import STAMPED_ASPECTS
from federation.fields.values import read_value
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.state import FederationState
from souverix.v1 import attention_pb2

#: Number of resources that an item names.
MAX_NAMED_RESOURCES = 5

UNSTORED_MERGE = AttentionKind(
    attention_pb2.ATTENTION_KIND_UNSTORED_MERGE,
    weight=20,
    title="An older controller misses merged changes in {domain}",
    group_title="{count} domains in {domain} have merged changes that an older controller misses",
    group_next_step="get attention --kind unstored-merge --domain {domain}",
    has_start_time=False,
    from_log=False,
)


class UnstoredMergeTracker(Tracker):
    """Finds the merged values that an older controller reads differently. A source is the domain of the values."""

    def __init__(self, state_view: StateView) -> None:
        super().__init__(state_view)
        #: The subjects that each domain's item is about.
        self._subjects: dict[str, set[str]] = {}

    @listens_to(Topic.AUTHORITY_CHANGES, CONTROLLER_BUILD, CONFLICT, EXISTENCE, *STAMPED_ASPECTS)
    def affected_sources(self, applied: AppliedCommit) -> list[str]:
        """Returns the domains that have a new merge, a recipient with another build, or a write to a listed subject."""
        domains = {key.domain for key in applied.select_keys(CONFLICT)}
        if build_keys := applied.select_keys(CONTROLLER_BUILD):
            domains.update(committed_state(self.state_view).authority.list_related(key.domain for key in build_keys))
        if applied.authority_changed:
            domains.update(self._subjects)
        elif self._subjects:
            keys = applied.select_keys(EXISTENCE, *STAMPED_ASPECTS)
            domains.update(domain for domain, subject, _ in keys if subject in self._subjects.get(domain, ()))
        return sorted(domains)

    def all_sources(self, context: CheckContext) -> list[str]:
        """Returns all domains. A point-in-time view has none."""
        state = committed_state(self.state_view)
        return list(state.authority.records) if state is self.state_view else []

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Reports a domain's unstored merges if a recipient is known to lag."""
        state = committed_state(self.state_view)
        recipients = find_lagging_controllers(state, source, FIELD_MERGE_LEVEL, read_build(state, context.own_domain))
        lagging = {controller: build for controller, build in recipients.items() if build is not None}
        if not (lagging and (subjects := set(_iter_unstored_merges(state, source)))):
            self._subjects.pop(source, None)
            return CheckResult()
        self._subjects[source] = subjects
        condition = Condition(
            UNSTORED_MERGE,
            source,
            f"domains/{source}",
            Severity.HIGH,
            context.now_ms,
            f"{format_builds(lagging)} cannot merge concurrent edits, and misses changes to "
            f"{summarize_names(sorted(subjects), MAX_NAMED_RESOURCES)}; store the merged values and resolve their open "
            "conflicts at an upgraded controller, or upgrade the older controller",
            "souverixctl set conflict --keep-both --all",
            must_be_fixed=True,
        )
        return CheckResult((condition,))


def _iter_unstored_merges(state: FederationState, domain: str) -> Iterator[str]:
    """Yields the subjects that have a merged value which differs from the winning write. They are never evicted."""
    for subject in state.table.list_marked(domain, 0):
        for aspect, siblings in state.table.peek(domain, subject).items():
            if len(siblings) > 1 and aspect in STAMPED_ASPECTS:
                key, existence = Key(domain, subject, aspect), EXISTENCE.read(state, domain, subject)
                merged, winner = read_value(key, siblings, state.rank), pick_winner(key, siblings, state.rank)
                if (existence is None or existence.exists) and merged.raw != winner.raw:
                    yield subject
