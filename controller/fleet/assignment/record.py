"""Reads, writes and summarizes a node's assignment record."""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final

from controller.fleet.assignment.states import AWAITING_RESULT, IN_PROGRESS, UNAVAILABLE, UNSUCCESSFUL_PHASES, StepPhase
from controller.fleet.desired.effective import read_node_declaration
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import NODE_ASSIGNMENT, PLACEMENT, POLICY_REVISION
from federation.events.codec import Write
from federation.events.identifiers import Key, StreamId
from federation.events.merge import Siblings
from federation.writes.proposal import Proposal
from souverix.formatting import enum_field_name
from souverix.internal.v1 import assignment_pb2
from souverix.v1 import node_pb2

Assignment = assignment_pb2.NodeAssignment
Step = assignment_pb2.Step

#: Size of the caches that are keyed by outline. Few distinct outlines are in use at a time.
OUTLINE_CACHE_SIZE: Final = 256

#: The states that a step passes through if nothing goes wrong.
ON_TRACK: Final = IN_PROGRESS | {StepPhase.SUCCEEDED}

#: Marks a pin that withholds the baseline revision whose ID follows. See `NodeAssignment.pins`.
EXCLUSION_PREFIX: Final = "!"

#: The highest generation that an assignment can encode. If a stolen controller skips to it, the generation stays there.
LAST_GENERATION: Final = 2**32 - 1

_KNOWN_STATES: Final[frozenset[int]] = frozenset(StepPhase)


def read_assignment(state_view: StateView, domain: str, subject: str) -> Assignment:
    """Returns a copy of the assignment of a node ("nodes/{id}"), which is empty if none was written.

    Concurrent records are merged, because a zone can start a step before it learns that the node has moved. For each
    policy, the record with the most recent step supplies both the step and the pin. The tags come from the latest
    record that was written for the node's current tags, if there is one, and that record also wins ties. A pin never
    undoes a write that its author had lost.
    """
    siblings = state_view.siblings(Key(domain, subject, NODE_ASSIGNMENT))
    if len(siblings) < 2:
        return _normalize_states(siblings[0].body()) if siblings else Assignment()
    records = [
        _without_stale_pins(write, siblings) for write in sorted(siblings, key=lambda write: (write.hlc, write.dot))
    ]
    if any(record.HasField("tags") for record in records):
        tags = read_node_declaration(state_view, domain, subject).tags
        records.sort(key=lambda record: read_recorded_tags(state_view, domain, subject, record) == tags)
    merged_record = Assignment(generation=max(record.generation for record in records))
    if records[-1].HasField("tags"):
        merged_record.tags.CopyFrom(records[-1].tags)
    latest_steps: dict[str, Step] = {}
    for record in records:
        merged_record.required_revisions.update(record.required_revisions)
        merged_record.queued_components.update(record.queued_components)
        merged_record.replaced_steps.MergeFrom(record.replaced_steps)
        for source in {*record.pins, *(step.source for step in record.steps)}:
            step = find_step(record, source)
            if source in latest_steps and (step is None or _recency_key(step) < _recency_key(latest_steps[source])):
                continue
            if step is not None:
                latest_steps[source] = step
            merged_record.pins.pop(source, None)
            if source in record.pins:
                merged_record.pins[source] = record.pins[source]
    merged_record.steps.extend(sorted(latest_steps.values(), key=_recency_key))
    merged_record.earlier_writers.update(
        _keep_earliest(writer for record in records for writer in record.earlier_writers.items())
    )
    for _, revision_id in list_named_revisions(merged_record):
        for record in records:
            if revision_id in record.revision_times_ms:
                merged_record.revision_times_ms[revision_id] = record.revision_times_ms[revision_id]
    return _normalize_states(merged_record)


def _without_stale_pins(write: Write[Assignment], siblings: Siblings[Assignment]) -> Assignment:
    """Returns a write's record without the pins and steps that would undo a write that its author had lost.

    For example, a restored master-of-record has forgotten that it took a node to revision 3, and starts a step to
    revision 2. The node's own controller has both records, and must keep revision 3. A step that has succeeded stays,
    because the node then runs its revision.
    """
    record, (controller, incarnation) = write.body(), write.origin
    for other in siblings:
        if other.origin.controller != controller or other.origin.incarnation >= incarnation:
            continue
        lost_record = other.body()
        stale_policies = {
            policy
            for policy in (*record.pins, *lost_record.pins)
            if _is_ahead(lost_record, record, policy) and not _has_succeeded_since(record, lost_record, policy)
        }
        for policy in stale_policies:
            _drop_policy(record, policy)
    return record


def _drop_policy(record: Assignment, policy: str) -> None:
    record.pins.pop(policy, None)
    drop_steps(record, lambda step: step.source == policy)


def _is_ahead(record: Assignment, other: Assignment, policy: str) -> bool:
    """Returns whether a record has left the other's pin behind, by a rollback from it or with a later revision."""
    pin, other_pin = record.pins.get(policy, ""), other.pins.get(policy, "")
    time_ms, other_time_ms = record.revision_times_ms.get(pin, 0), other.revision_times_ms.get(other_pin, 0)
    if time_ms < other_time_ms:
        return get_replaced_revision(find_step(record, policy) or Step()) == other_pin
    return time_ms > other_time_ms and get_replaced_revision(find_step(other, policy) or Step()) != pin


def _has_succeeded_since(record: Assignment, lost_record: Assignment, policy: str) -> bool:
    step, lost_step = find_step(record, policy) or Step(), find_step(lost_record, policy) or Step()
    return step.has_succeeded and _recency_key(step) > _recency_key(lost_step) and step.id != lost_step.id


def read_recorded_tags(state_view: StateView, domain: str, subject: str, record: Assignment) -> frozenset[str] | None:
    """Returns the tags for which the pins in a node's assignment were chosen, or None if they were not recorded."""
    if record.HasField("tags"):
        return frozenset(record.tags.values)
    placement = PLACEMENT.read(state_view, domain, subject)
    return frozenset(placement.initial_tags.values) if placement and placement.HasField("initial_tags") else None


def list_named_revisions(record: Assignment) -> list[tuple[str, str]]:
    """Returns the policy and ID of each pinned, excluded or required revision."""
    entries = sorted((*record.pins.items(), *record.required_revisions.items()))
    return [(policy, revision.removeprefix(EXCLUSION_PREFIX)) for policy, revision in entries]


def is_revision_known(state_view: StateView, policy: str, revision_id: str) -> bool:
    """Returns whether this controller has a revision of the policy with the given resource name."""
    rollout = RolloutId(owner_domain(policy), policy.rpartition("/")[2], revision_id)
    return state_view.winner(Key(rollout.owner, rollout.subject, POLICY_REVISION)) is not None


def has_revoked_writer(state_view: StateView, domain: str, subject: str, record: Assignment) -> bool:
    """Returns whether the unknown revisions in a node's assignment may be the invention of a revoked controller."""
    restrictions = committed_state(state_view).validity.restrictions
    return any(
        incarnation <= restrictions.revoked_incarnation(controller)
        for controller, incarnation in iter_writers(state_view, domain, subject, record)
    )


def update_earlier_writers(state_view: StateView, domain: str, subject: str, record: Assignment) -> None:
    """Records the stored assignment's writers in its successor `record`, if that names an unknown revision."""
    if all(is_revision_known(state_view, *named) for named in list_named_revisions(record)):
        record.ClearField("earlier_writers")
    else:
        writers = iter_writers(state_view, domain, subject, record)
        record.earlier_writers.update(_keep_earliest(writers))


def iter_writers(state_view: StateView, domain: str, subject: str, record: Assignment) -> Iterator[tuple[str, str]]:
    """Yields the controller and incarnation of each writer that may have added an unknown revision to `record`."""
    yield from record.earlier_writers.items()
    for write in state_view.siblings(Key(domain, subject, NODE_ASSIGNMENT)):
        yield write.origin.controller, write.origin.incarnation


def _keep_earliest(writers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Returns the lowest incarnation of each controller."""
    return dict(sorted(writers, reverse=True))


def _normalize_states(record: Assignment) -> Assignment:
    """Replaces step states from a newer Souverix version with SILENT, so that the node counts as unavailable."""
    for step in record.steps:
        if step.state not in _KNOWN_STATES:
            step.state = assignment_pb2.STEP_STATE_SILENT
    return record


def _recency_key(step: Step) -> tuple[int, int, str]:
    return step.start_time.ToMilliseconds(), step.update_time.ToMilliseconds(), step.source


def write_assignment(
    proposal: Proposal, domain: str, subject: str, record: Assignment, principal: str, *, unconfirmed: bool = False
) -> None:
    """Increments the generation of `record`, and adds the record to the proposal as the node's assignment."""
    record.generation = min(record.generation + 1, LAST_GENERATION)
    update_earlier_writers(proposal, domain, subject, record)
    if record.replaced_steps:
        open_ids = {step.id for step in record.steps if step.state in AWAITING_RESULT}
        for step_id in record.replaced_steps.keys() - open_ids:
            del record.replaced_steps[step_id]
    proposal.write(domain, subject, NODE_ASSIGNMENT, record, principal=principal, unconfirmed=unconfirmed)


def owner_domain(source: str) -> str:
    """Returns the domain in the resource name of a policy or job."""
    return source.partition("/")[2].partition("/")[0]


def find_step(record: Assignment, source: str) -> Step | None:
    """Returns the last step of a policy or job, or None."""
    return next((step for step in record.steps if step.source == source), None)


def drop_steps(record: Assignment, is_obsolete: Callable[[Step], bool]) -> None:
    """Removes the steps for which `is_obsolete` returns true."""
    for index in reversed(range(len(record.steps))):
        if is_obsolete(record.steps[index]):
            del record.steps[index]


def find_step_in_progress(record: Assignment) -> Step | None:
    """Returns the step that the node is applying or soaking, or None."""
    return next((step for step in reversed(record.steps) if step.state in IN_PROGRESS), None)


def open_steps(record: Assignment) -> list[Step]:
    """Returns the policy steps whose components must still be delivered, oldest first."""
    return [step for step in record.steps if step.state in UNAVAILABLE and not (step.has_succeeded or step.command_id)]


def is_withdrawable(step: Step) -> bool:
    """Returns whether a step was postponed, and the node is not known to have started it."""
    return step.was_postponed and step.state in AWAITING_RESULT


def precedes_local_retry(step: Step, local_retries: int) -> bool:
    """Returns whether the 32-bit count of local retries has risen, or wrapped around, since a step started."""
    return not 0 <= step.local_retries - local_retries < 2**31


def is_job_step_retried(step: Step, revision: str, local_retries: int) -> bool:
    """Returns whether a job's step has failed, and was followed by a retry: a new `revision`, or a local one."""
    is_outdated = step.revision != revision or precedes_local_retry(step, local_retries)
    return is_outdated and step.state in UNSUCCESSFUL_PHASES


def get_replaced_revision(step: Step) -> str:
    """Returns the ID of the revision that the node held before a policy step, or an empty string for none."""
    return step.replaced_revision if step.HasField("replaced_revision") else step.previous_revision


def is_in_transit(state_view: StateView, domain: str, subject: str, record: Assignment) -> bool:
    """Returns whether a node's move has been replicated to this controller, but its new assignment has not.

    The wait ends once all valid events of a revoked mover have arrived, because the assignment is void or forged.
    """
    placement = state_view.winner(Key(domain, subject, PLACEMENT))
    if placement is None or record.generation >= placement.body().assignment_generation:
        return False
    state = committed_state(state_view)
    stream = StreamId(domain, placement.origin, NODE_ASSIGNMENT.lane)
    limit = state.limit(stream)
    return limit is None or state.received(stream) < limit.last


def describe_steps(state_view: StateView, domain: str, subject: str) -> Iterator[node_pb2.NodeStep]:
    """Yields a node's steps for the API, newest first. Steps from domains that the node has left are hidden."""
    for step in reversed(read_assignment(state_view, domain, subject).steps):
        if owner_domain(step.source) in path_to(state_view, domain):
            message = node_pb2.NodeStep(
                source=step.source,
                revision=step.revision,
                state=enum_field_name(step, "state").lower(),
                reason=step.reason,
                start_time=step.start_time,
                update_time=step.update_time,
            )
            for component in step.components:
                message.components.add(
                    name=component.name,
                    version=component.version,
                    config_hash=component.config_hash,
                    updater=component.updater,
                )
            yield message


def get_assignment_cache_key(record: Assignment) -> bytes:
    """Returns a cache key for the parts of a record that determine the node's assigned state and policy status."""
    inputs = Assignment(
        pins=record.pins, required_revisions=record.required_revisions, queued_components=record.queued_components
    )
    for step in record.steps:
        if step.state not in ON_TRACK and step.components:
            inputs.steps.add(
                source=step.source, state=step.state, components=step.components, local_retries=step.local_retries
            )
    return inputs.SerializeToString(deterministic=True)


def serialize_outline(record: Assignment) -> bytes:
    """Returns a record's *outline*: its serialized form without node-specific details.

    Many nodes have the same outline, so the read model stores each distinct value only once.
    """
    outline = Assignment(pins=record.pins, queued_components=record.queued_components)
    for step in record.steps:
        outline.steps.add(
            source=step.source,
            revision=step.revision,
            previous_revision=step.previous_revision,
            state=step.state,
            wave=0 if step.is_wave_by_id else step.wave,
            is_wave_by_id=step.is_wave_by_id,
            has_succeeded=step.has_succeeded,
            interrupts_soak=step.interrupts_soak,
            is_partial=step.is_partial,
            local_retries=step.local_retries,
            expire_time=step.expire_time if step.command_id else None,
        )
    return outline.SerializeToString(deterministic=True)


@lru_cache(maxsize=OUTLINE_CACHE_SIZE)
def needs_reassignment(serialized_statuses: bytes) -> bool:
    """Returns whether the result of `serialize_policy_statuses` shows a node that must be reassigned."""
    return assignment_pb2.NodePolicyStatuses.FromString(serialized_statuses).needs_reassignment


@lru_cache(maxsize=OUTLINE_CACHE_SIZE)
def has_only_progressed(old_bytes: bytes, new_bytes: bytes) -> bool:
    """Returns whether two results of `serialize_outline` differ only in steps that advanced without failing.

    Such a change does not affect `get_assignment_cache_key`.
    """
    old, new = map(Assignment.FromString, (old_bytes, new_bytes))
    for old_step, new_step in zip(old.steps, new.steps, strict=False):
        if old_step.state in IN_PROGRESS and new_step.state in ON_TRACK:
            old_step.state, old_step.has_succeeded = new_step.state, new_step.has_succeeded
    return old_bytes != new_bytes and old == new
