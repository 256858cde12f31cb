"""Reports the writes that a node's move left behind, and the copies that a move made of since voided writes."""

from collections.abc import Iterable, Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.state_view import committed_state, find_node_placement, summarize_names
from federation.events.aspects import DECLARED, PLACEMENT
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key, StreamId
from federation.state.applied import AppliedCommit, listens_to
from federation.state.copies import find_void_copies, is_user_declared, iter_subjects_with_copies, may_have_copies
from federation.state.state import FederationState
from federation.writes.placement import find_rejected_writes, get_arrival_ms
from souverix.v1 import attention_pb2

#: Number of writes that an item names.
MAX_LISTED_WRITES = 8

_WATCHED_ASPECTS = (PLACEMENT, *filter(is_user_declared, DECLARED))

NODE_WRITES_NOT_MOVED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_WRITES_NOT_MOVED,
    weight=15,
    title="Late changes to {id} were not copied to {domain}",
    group_title="{count} nodes in {domain} have late changes that were not copied",
    group_next_step="get attention --kind node-writes-not-moved --domain {domain}",
)
VOID_WRITES_COPIED = AttentionKind(
    attention_pb2.ATTENTION_KIND_VOID_WRITES_COPIED,
    weight=25,
    title="{id} still has changes by a revoked controller",
    group_title="{count} resources in {domain} still have changes by a revoked controller",
    group_next_step="get attention --kind void-writes-copied --domain {domain}",
)


class MovedValueTracker(Tracker):
    """Tracks moved nodes and the resources of moved sites. A source is "{domain}/{subject}".

    A revocation that voids an applied event restarts the replay, so all sources are then evaluated again.
    """

    @listens_to(*_WATCHED_ASPECTS)
    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the moved subjects whose declared values a commit has changed. A node is checked in every domain."""
        state = committed_state(self.state_view)
        for domain, subject, _ in applied.select_keys(*_WATCHED_ASPECTS):
            if may_have_copies(state, domain, subject):
                is_node = subject.startswith("nodes/")
                for affected_domain in state.domains_of_subject[subject] if is_node else (domain,):
                    yield f"{affected_domain}/{subject}"

    def all_sources(self, context: CheckContext) -> Iterator[str]:
        """Yields all moved subjects."""
        return map("/".join, iter_subjects_with_copies(committed_state(self.state_view)))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks a subject in its current domain."""
        domain, _, subject = source.partition("/")
        void_copies = _check_void_copies(committed_state(self.state_view), domain, subject)
        rejected = list(_check_rejected_writes(context, domain, subject))
        shown_for_ms = int(context.limits.outcome_shown_for_s * 1000)
        expiry_ms = rejected[0].since_ms + shown_for_ms if rejected else None
        return CheckResult((*void_copies, *rejected), expiry_ms)


def _check_void_copies(state: FederationState, domain: str, subject: str) -> Iterator[Condition]:
    def is_void(stream: StreamId, sequence: int) -> bool:
        limit = state.limit(stream)
        return limit is not None and sequence > limit.last

    if copies := find_void_copies(state, domain, subject, is_void):
        yield Condition(
            VOID_WRITES_COPIED,
            domain,
            subject,
            Severity.HIGH,
            hlc_to_ms(min(copy.hlc for copy in copies)),
            f"a move copied these writes before a revocation voided them: {_describe(copies)}. The "
            "copies are still in effect; replace the values, or delete the resource",
            f"souverixctl get audit --resource {subject.partition('/')[2]}",
        )


def _check_rejected_writes(context: CheckContext, domain: str, subject: str) -> Iterator[Condition]:
    """Reports recent writes in a node's former domains, until the same values are written in its current domain."""
    state = committed_state(context.state_view)
    placement = find_node_placement(state, subject, lived_in=domain)
    if placement is None or placement.domain != domain:
        return
    window_start_ms = context.now_ms - context.limits.outcome_shown_for_s * 1000
    arrivals: dict[Write, int] = {}
    for key, write in find_rejected_writes(state, subject):
        arrival_ms = get_arrival_ms(state, key.domain, write)
        is_repeated = any(
            hlc_to_ms(value.hlc) > arrival_ms for value in state.siblings(Key(domain, subject, key.aspect))
        )
        moved_to = find_node_placement(state, subject, lived_in=key.domain)
        if arrival_ms > window_start_ms and not is_repeated and moved_to == placement:
            arrivals[write] = arrival_ms
    if arrivals:
        yield Condition(
            NODE_WRITES_NOT_MOVED,
            domain,
            subject,
            Severity.HIGH,
            min(arrivals.values()),
            f"these writes reached the node's former domain after its move, from a controller that may not "
            f"write in {domain}: {_describe(arrivals)}. Check with their authors, and repeat any that are "
            "still needed",
            f"souverixctl get audit --resource {subject}",
            nodes=1,
        )


def _describe(writes: Iterable[Write]) -> str:
    names = sorted(
        f"{write.aspect} by {write.principal[:128]}"
        + (f" (request {write.request_id[:128]})" if write.request_id else "")
        for write in writes
    )
    return summarize_names(names, MAX_LISTED_WRITES)
