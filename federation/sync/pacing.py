"""Batches routine events from many commits into one frame.

Each frame costs the receiver a signature check, an append and an acknowledgement, whether it contains one event or a
hundred. A steady flow of routine events is therefore sent once per tick. The first commits after an idle period are
sent immediately. So is any other event, together with the routine events that precede it.

Node reports are routine in both directions. Upstream, so are the records of a subtree's own activity: audit entries,
node link changes, rollout steps and progress, the commands issued within the subtree with their results, and the
resources that users declare in bulk. The subtree acts on these without its parent.
"""

from collections.abc import Callable
from typing import Final

from federation.events.aspects import (
    ACTUAL_STATE,
    COMMAND,
    DELIVERY,
    DESIRED_STATE,
    DOMAIN_ROLLOUT,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    LOCAL_EVENT,
    LOCAL_REPORT,
    NODE_ASSIGNMENT,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
    POLICY_HISTORY,
    POLICY_REVISION,
    RELATIONSHIP,
)
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1.lifecycle_pb2 import LIFECYCLE_PHASE_PROVISIONING, LifecycleState

#: Aspects that nodes report automatically. No client waits for these events to be acknowledged.
REPORTS: Final = (ACTUAL_STATE, LOCAL_REPORT, INVENTORY, LOCAL_EVENT)

#: The resources that users write in bulk, by name prefix, and the aspects that declare them.
_BULK_RESOURCES: Final = ("nodes/", "policies/", "relationships/")
_BULK_ASPECTS: Final = (PLACEMENT, NODE_SPEC, DESIRED_STATE, POLICY, POLICY_REVISION, POLICY_HISTORY, RELATIONSHIP)

#: Number of routine commits that are sent without delay after an idle period. It covers a command from issue to result.
BURST = 8

#: A link is idle after this long without a routine commit.
IDLE_MS = 1_000


def has_only_reports(applied_commit: AppliedCommit) -> bool:
    """Returns whether a commit contains only node reports, and so may be delayed on any link."""
    return not applied_commit.audits and 0 < len(applied_commit.keys) == len(applied_commit.select_keys(*REPORTS))


def is_routine_upstream(state: FederationState, own_domain: str, applied_commit: AppliedCommit) -> bool:
    """Returns whether the controller of `own_domain` may delay sending a commit to its parent until the next tick."""
    command_keys = applied_commit.select_keys(COMMAND, DELIVERY)
    routine_count = (
        len(command_keys)
        + len(applied_commit.select_keys(*REPORTS, LINK_STATE, NODE_ASSIGNMENT, *_BULK_ASPECTS))
        + sum(key.subject.startswith(_BULK_RESOURCES) for key in applied_commit.select_keys(EXISTENCE))
        + sum(_is_new_node(key.read(state)) for key in applied_commit.select_keys(LIFECYCLE))
        + sum(_is_on_track(key.read(state)) for key in applied_commit.select_keys(DOMAIN_ROLLOUT))
    )
    if applied_commit.authority_changed or routine_count < len(applied_commit.keys):
        return False
    # Events that are stored but not applied have no keys, and may be urgent.
    if not (routine_count or applied_commit.audits) or not state.blocked.isdisjoint(applied_commit.streams):
        return False
    # A delivery's subject is "commands/ID/NODE".
    commands = {Key(key.domain, "/".join(key.subject.split("/")[:2]), COMMAND) for key in command_keys}
    return all(_was_issued_within(state, command, own_domain) for command in commands)


def has_bulk_writes_from_subtree(state: FederationState, own_domain: str, applied_commit: AppliedCommit) -> bool:
    """Returns whether a commit writes bulk resources, and has events that originate in `own_domain`'s subtree."""
    return bool(applied_commit.select_keys(EXISTENCE, *_BULK_ASPECTS)) and any(
        _serves_within(state, stream.origin.controller, own_domain) for stream in applied_commit.streams
    )


def _is_new_node(lifecycle: LifecycleState | None) -> bool:
    """Returns whether a node is in its first phase. Later phases, such as a quarantine, can be urgent."""
    return lifecycle is not None and lifecycle.phase == LIFECYCLE_PHASE_PROVISIONING


def _is_on_track(record: DomainRolloutRecord | None) -> bool:
    """Returns whether a rollout is updating nodes within its budget, and none of them has failed.

    Otherwise, the parent may have to stop other domains, grant the first slots, or open the next wave.
    """
    if record is None or record.uncovered:
        return False
    return any(wave.updating or wave.soaking for wave in record.waves) and not any(
        wave.failed or wave.stuck or wave.silent for wave in record.waves
    )


def _was_issued_within(state: FederationState, command: Key, domain: str) -> bool:
    """Returns whether a command was issued in `domain`'s subtree, so that its issuer is not waiting upstream."""
    write = state.winner(command)
    return write is not None and _serves_within(state, write.origin.controller, domain)


def _serves_within(state: FederationState, controller: str, domain: str) -> bool:
    served_domain = state.authority.find_domain_served_by(controller)
    return served_domain is not None and state.authority.is_within(served_domain, domain)


class Pacer:
    """Controls how far into the log a session may read. In all methods, `end` is the log's next offset.

    No new commits are released while `should_defer` returns true.
    """

    def __init__(self, should_defer: Callable[[], bool] | None = None) -> None:
        self._should_defer = should_defer
        self._released_offset = 0
        self._burst = BURST
        self._idle_at_ms = 0

    def may_read(self, offset: int) -> bool:
        """Returns whether a log read may start at `offset`. The read may include commits not yet released."""
        return offset < self._released_offset

    def release(self, end: int) -> None:
        """Releases all commits before `end`, unless sending is on hold."""
        if self._should_defer is None or not self._should_defer():
            self._released_offset = end

    def on_routine_commit(self, end_offset: int, now_ms: int) -> None:
        """Releases new routine commits immediately if the burst allowance permits. `now_ms` is monotonic time."""
        if end_offset == self._released_offset:
            return
        if now_ms >= self._idle_at_ms:
            self._burst = BURST
        self._idle_at_ms = now_ms + IDLE_MS
        if self._burst:
            self._burst -= 1
            self.release(end_offset)

    def tick(self, end_offset: int) -> None:
        """Releases the delayed commits, and refills the burst allowance if there were none."""
        if self._released_offset == end_offset:
            self._burst = min(BURST, self._burst + 1)
        self.release(end_offset)
