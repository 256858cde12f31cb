"""Coalesces the progress updates of a domain with many children.

A domain's rollout record is sent to every child, and each child then re-evaluates the rollout. The counts in that
record change with every report from any child, but no child acts on them while the nodes merely advance through their
steps. Such progress is therefore recorded at an interval that grows with the number of children.

Invariant: the recorded counts can understate progress, but never failures. A domain decides from its children's records
and its own nodes. It immediately records a failure, a slot transfer, and the start or end of a wave's updates.
"""

from typing import Final

from controller.features.rollouts.counts import ACTIVE, IN_PROGRESS, count_nodes
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import get_effective_ms
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import DomainRolloutRecord

#: Limits the progress that a domain sends to its children to two frames per second, until the maximum is reached.
INTERVAL_PER_CHILD_MS: Final = 500

#: The longest time by which a domain's recorded counts trail those of its children.
MAX_INTERVAL_MS: Final = 5_000

#: A child can report any counts, so their sum may not fit in a field.
_MAX_COUNT: Final = 2**32 - 1


def find_write_time_ms(
    state: FederationState, domain_rollout: DomainRollout, record: DomainRolloutRecord, now_ms: int
) -> int | None:
    """Returns until when a domain rollout's next `record` may wait, or None if it may not. Times are Unix
    milliseconds.
    """
    key = domain_rollout.key_in(domain_rollout.domain)
    if (last_write := state.winner(key)) is None:
        return None
    child_count = len(state.authority.list_children(domain_rollout.domain))
    written_ms = get_effective_ms(state, key, last_write)
    due_ms = written_ms + min(child_count * INTERVAL_PER_CHILD_MS, MAX_INTERVAL_MS)
    may_wait = written_ms <= now_ms < due_ms and is_routine_progress(last_write.body(), record)
    return due_ms if may_wait else None


def is_routine_progress(old: DomainRolloutRecord, new: DomainRolloutRecord) -> bool:
    """Returns whether two rollout records differ only in nodes that have advanced, within waves that are still
    updating.
    """
    if old.waves == new.waves or new.needed > old.needed:
        return False
    return _without_progress(old) == _without_progress(new) and all(
        new_wave.succeeded >= old_wave.succeeded
        and count_nodes([old_wave], *IN_PROGRESS) > 0
        and count_nodes([new_wave], *IN_PROGRESS) > 0
        for old_wave, new_wave in zip(old.waves, new.waves, strict=True)
        if old_wave != new_wave
    )


def _without_progress(record: DomainRolloutRecord) -> DomainRolloutRecord:
    """Returns a copy of a record with all active nodes counted as succeeded, and no reason, which cites counts."""
    copy = DomainRolloutRecord()
    copy.CopyFrom(record)
    copy.used, copy.needed, copy.reason = 0, 0, ""
    for wave in copy.waves:
        wave.succeeded = min(count_nodes([wave], "succeeded", *ACTIVE), _MAX_COUNT)
        wave.ready = wave.draining = wave.updating = wave.soaking = 0
    return copy
