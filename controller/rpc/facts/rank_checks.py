"""Notes which rollouts the writer of a declaration has seen. `rules.py` does this before its checks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from controller.fleet.layers.ranks import (
    POLICY_PATH,
    VERSION_PATH,
    Level,
    next_ranks,
    ranks_key,
    ranks_of,
    seen_rank,
)
from controller.fleet.twin.configuration_drift import read_path
from controller.fleet.twin.documents import Keys
from controller.fleet.twin.drift_waivers import (
    COMPONENTS_FIELD,
    CONFIGURATION_FIELD,
    UPDATER_FIELD,
    VERSION_FIELD,
)
from controller.rpc.facts.change import FactChange
from federation.errors import InvalidField
from federation.events.aspects import POLICY
from souverix.v1 import node_pb2, policy_pb2


def note_ranks(change: FactChange[Level]) -> None:
    """Drafts the ranks of a policy or a desired state. The checks see what it then beats. Raises `InvalidField`."""
    key, facts = change.key, change.before
    if change.new is None:
        return
    below = key.aspect == POLICY
    seen = change.once(
        (seen_rank, key.domain, below), lambda: seen_rank(facts, key.domain, looks_below=below)
    )
    now_ms, named = change.after.wall_ms, _named(change)
    ranks = next_ranks(facts, key, change.old, change.new, seen=seen, now_ms=now_ms, named=named)
    # Also if they stay the same: each of two concurrent values needs its own.
    if ranks is not None:
        change.context.write(*ranks_key(key), ranks)


def raised_paths(change: FactChange) -> set[Keys]:
    """Returns the paths that a change has given a new rank, also if their values stay."""
    if change.new is None:
        return set()
    old = ranks_of(change.before, change.key, change.old) if change.old is not None else ()
    known = {(tuple(each.path), each.seen_rank, each.time_ms) for each in old}
    new = ranks_of(change.after, change.key, change.new)
    return {tuple(e.path) for e in new if (tuple(e.path), e.seen_rank, e.time_ms) not in known}


def _named(change: FactChange[Level]) -> Iterator[Keys]:
    """Yields the paths that the writer sets on purpose. It is not read for a node that no rollout can have reached."""
    request: Any = change.request
    if isinstance(request, node_pb2.BatchUpdateNodesRequest):
        items = change.once(_named, lambda: {each.node.name: each for each in request.items})
        request = items.get(change.key.subject)
    if isinstance(request, node_pb2.UpdateNodeRequest):
        resource, part = request.node, "desired_state"
    elif isinstance(request, policy_pb2.UpdatePolicyRequest):
        resource, part = request.policy, "spec"  # type: ignore[assignment]
    else:
        return
    mask = request.update_mask.paths
    for path in (VERSION_PATH, POLICY_PATH):
        # Only a resource that was read has its id. Who sends it back means nothing by the fields that it had.
        value: str = getattr(getattr(resource, part), path[1], "")
        is_set = bool(value) and not (mask or resource.id)
        if is_set or f"{part}.{path[1]}" in mask:
            yield path
    yield from map(renewed_path, request.renewed_fields)


def renewed_path(field: str) -> Keys:
    """Returns the path of one of `renewed_fields`. Raises `InvalidField`."""
    try:
        names = read_path(field)
    except ValueError as error:
        raise InvalidField("renewed_fields", str(error)) from error
    path = names[1:] if names[:1] == (COMPONENTS_FIELD,) else ("", *names)
    if path[1:] not in ((VERSION_FIELD,), (UPDATER_FIELD,)) and path[1:2] != (CONFIGURATION_FIELD,):
        raise InvalidField(
            "renewed_fields", f"names {field[:80]!r}, which is no version and no configuration"
        )
    return path
