"""Version skew: controllers that are too old or too far apart, and records that this controller does not understand."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.node_flags import HAS_UNKNOWN_DATA, may_have_flags
from controller.fleet.revisions.history import get_policy_for_key, read_policy_history
from controller.fleet.skew.builds import is_lagging, read_build
from controller.fleet.skew.removed_features import explain_named_policy, explain_removed_action
from controller.fleet.skew.unknown_data import DIRECTIVE_ASPECTS, list_unknown_features
from controller.fleet.skew_admission import format_builds
from controller.fleet.stamping import FIELD_MERGE_LEVEL
from controller.fleet.state_view import (
    StateView,
    committed_state,
    exists,
    get_authority_table,
    get_effective_ms,
    summarize_names,
)
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.progress import is_revoked
from federation.events.aspects import CONTROLLER_BUILD, DESIRED_STATE, EXISTENCE, JOB, PLACEMENT
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from souverix.formatting import format_build
from souverix.v1 import attention_pb2
from souverix.version import MAX_SKEW_LEVELS

#: Number of unknown features that an item names.
MAX_NAMED_FEATURES = 5

#: How long the controller of a new domain may take for its first sync before an unknown build is reported.
FIRST_SYNC_GRACE_MS = 10 * 60_000

VERSION_SKEW = AttentionKind(
    attention_pb2.ATTENTION_KIND_VERSION_SKEW,
    weight=20,
    title="{id} has a version skew",
    group_title="{count} controllers in {domain} have a version skew",
    group_next_step="get controllers",
    has_start_time=False,
)

UNSUPPORTED_DATA = AttentionKind(
    attention_pb2.ATTENTION_KIND_UNSUPPORTED_DATA,
    weight=20,
    title="{id} has data that this controller does not support",
    group_title="{count} resources in {domain} have data that this controller does not support",
    group_next_step="get attention --kind unsupported-data --domain {domain}",
    has_start_time=False,
    from_log=False,
)


class VersionSkewTracker(Tracker):
    """Checks each controller's feature level, also against its ancestors'. A source is the controller's domain."""

    @listens_to(Topic.AUTHORITY_CHANGES, CONTROLLER_BUILD)
    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the subtrees in which a build or the membership has changed."""
        for domain in applied.authority_domains.union(key.domain for key in applied.select_keys(CONTROLLER_BUILD)):
            tree = get_authority_table(self.state_view)
            yield from sorted(member for member in tree.get_branch(domain) if tree.is_within(member, domain))

    def all_sources(self, context: CheckContext) -> list[str]:
        """Returns all domains."""
        return list(get_authority_table(self.state_view).records)

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Reports a domain's controller if its level is too far from an ancestor's, or too low to merge by field."""
        record = get_authority_table(self.state_view).records.get(source)
        if record is None or not record.controller or not is_known_domain(self.state_view, source):
            return CheckResult()
        if read_build(self.state_view, source) is None:
            due_ms = max(map(self._get_creation_ms, (source, context.own_domain))) + FIRST_SYNC_GRACE_MS
            if context.now_ms < due_ms:
                return CheckResult(requeue_at_ms=due_ms)
        unsupported_skew = self._describe_unsupported_skew(source)
        messages = list(filter(None, (unsupported_skew, self._describe_merge_lag(source, context.own_domain))))
        if not messages:
            return CheckResult()
        condition = Condition(
            VERSION_SKEW,
            source,
            f"controllers/{record.controller}",
            Severity.HIGH if unsupported_skew else Severity.LOW,
            context.now_ms,
            ". ".join(messages),
            "souverixctl get controllers",
        )
        return CheckResult((condition,))

    def _get_creation_ms(self, domain: str) -> int:
        """Returns when a domain was created, or 0 for the root, which has no existence event."""
        write = self.state_view.winner(key := Key(domain, f"domains/{domain}", EXISTENCE))
        return get_effective_ms(self.state_view, key, write) if write else 0

    def _describe_unsupported_skew(self, domain: str) -> str:
        """Names the first ancestor whose level is too far from that of the domain's controller, if there is one."""
        tree, build = get_authority_table(self.state_view), read_build(self.state_view, domain)
        for ancestor in tree.get_path(domain) or ():
            upstream = read_build(self.state_view, ancestor)
            if build and upstream and abs(upstream.feature_level - build.feature_level) > MAX_SKEW_LEVELS:
                return (
                    f"{tree.records[domain].controller} ({format_build(build)}) and "
                    f"{tree.records[ancestor].controller} ({format_build(upstream)}) are more than {MAX_SKEW_LEVELS} "
                    "releases apart, so sync and bundle imports may fail; upgrade the older controller"
                )
        return ""

    def _describe_merge_lag(self, domain: str, own_domain: str) -> str:
        """Names the domains whose writes are not stamped because of the domain's controller, if there are any."""
        tree, build = get_authority_table(self.state_view), read_build(self.state_view, domain)
        controller = tree.records[domain].controller
        # A controller that has no peers does not publish its build.
        if not is_lagging(build, FIELD_MERGE_LEVEL) or (build is None and domain == own_domain):
            return ""
        if is_revoked(committed_state(self.state_view), controller):
            return ""
        return (
            f"{format_builds({controller: build})} keeps concurrent edits from merging in "
            f"{', '.join(tree.get_path(domain) or (domain,))} and the subdomains of {domain}, so one whole value wins "
            f"there; {'upgrade the controller' if build else 'sync with the controller, or import a bundle from it'}"
        )


class UnsupportedDataTracker(Tracker):
    """Finds the subjects with unknown fields, enum values or event types, or with a removed feature.

    A source is "{domain}/{subject}".
    """

    def __init__(self, state_view: StateView) -> None:
        super().__init__(state_view)
        #: The sources that are revisions with unknown data, by the domain and ID of their policy.
        self._revisions: dict[tuple[str, str], set[str]] = {}

    @listens_to(*DIRECTIVE_ASPECTS)
    def affected_sources(self, applied: AppliedCommit) -> list[str]:
        """Returns the subjects whose directives have changed, and the revisions that this may have superseded."""
        sources = set()
        for key in applied.select_keys(*DIRECTIVE_ASPECTS):
            sources.add(f"{key.domain}/{key.subject}")
            if self._revisions and (policy := get_policy_for_key(key)):
                sources.update(self._revisions.pop(policy, ()))
        return sorted(sources)

    def all_sources(self, context: CheckContext) -> Iterator[str]:
        """Yields the subjects that are in memory or flagged. A point-in-time view has none."""
        state = committed_state(self.state_view)
        for domain in list(state.authority.records) if state is self.state_view else ():
            yield from (f"{domain}/{subject}" for subject in state.table.list_marked(domain, HAS_UNKNOWN_DATA))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Reports a subject's removed or unknown features."""
        state = committed_state(self.state_view)
        domain, _, subject = source.partition("/")
        if not may_have_flags(state, domain, subject, HAS_UNKNOWN_DATA):
            return CheckResult()
        if removed_feature := _check_removed_feature(state, domain, subject, context.now_ms):
            return CheckResult((removed_feature,))
        names = list_unknown_features(state.table.peek(domain, subject))
        if not names:
            return CheckResult()
        # A site's operators may be unable to read an ancestor's items, and they are the ones who must upgrade.
        is_inherited = not state.authority.is_within(domain, context.own_domain)
        if subject.startswith("revisions/"):
            # Nobody can edit or delete a revision, so its item must close when the revision is superseded.
            policy, _, revision_id = subject.removeprefix("revisions/").partition(".")
            self._revisions.setdefault((domain, policy), set()).add(source)
            history = read_policy_history(state, domain, policy, context.own_domain if is_inherited else domain)
            in_use = (history.latest, history.current, history.target, history.stable)
            if not any(revision and revision.id == revision_id for revision in in_use):
                return CheckResult()
        name = audit_resource_name(domain, subject)
        condition = Condition(
            UNSUPPORTED_DATA,
            context.own_domain if is_inherited else domain,
            name if is_inherited else subject,
            Severity.HIGH,
            context.now_ms,
            f"{name} contains data from a newer release: {summarize_names(names, MAX_NAMED_FEATURES)}. "
            f"{state.controller} stores and forwards the data, but cannot apply it until it is upgraded",
            "souverixctl get controllers",
            about=subject,
        )
        return CheckResult((condition,))


def _check_removed_feature(state_view: StateView, domain: str, subject: str, now_ms: int) -> Condition | None:
    """Reports a node or job that uses a removed feature. A moved node's old override stays in its former domain."""
    collection, _, resource_id = subject.partition("/")
    message = next_step = ""
    if collection == "nodes" and (override := DESIRED_STATE.read(state_view, domain, subject)):
        placement = PLACEMENT.read(state_view, domain, subject)
        if placement is not None and placement.domain == domain:
            message, next_step = explain_named_policy(override), f"souverixctl edit node {resource_id}"
    elif collection == "jobs" and (job := JOB.read(state_view, domain, subject)):
        message, next_step = explain_removed_action(job.action), f"souverixctl delete job {domain}/{resource_id}"
    if not (message and exists(state_view, domain, subject)):
        return None
    return Condition(UNSUPPORTED_DATA, domain, subject, Severity.HIGH, now_ms, message, next_step)
