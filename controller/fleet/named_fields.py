"""Decides which conflicts an update closes although it leaves their values as they are.

Writing the current value is no change, unless the request names a field that is in conflict. A request names the fields
in its `named_fields`, or else those in its update mask. However, a mask cannot select a map entry, so a client that
changes one label must send all labels. A mask path under which something changes therefore names only those changes.
"""

from typing import Any

from federation.events.aspects import DESIRED_STATE
from federation.events.identifiers import Key
from federation.fields.documents import Path, format_path, is_within, iter_differences, iter_paths, to_document
from federation.fields.join import merge_fields
from federation.writes.proposal import Proposal


def is_update(request: Any) -> bool:
    """Returns whether a request updates fields of a resource."""
    return hasattr(request, "update_mask")


def find_named_conflicts(proposal: Proposal, key: Key, body: Any, request: Any) -> list[Path]:
    """Returns the contested fields of `key` that are named by a request that writes `body`."""
    merge = merge_fields(key, proposal.siblings(key), proposal.state.rank) if is_update(request) else None
    if merge is None or not merge.conflicts:
        return []
    root = "desired_state" if key.aspect == DESIRED_STATE else "spec"
    contested = [conflict.path for conflict in merge.conflicts]
    if named_fields := set(getattr(request, "named_fields", ())):
        return [
            path
            for path in contested
            if any(format_path((root, *path)[: length + 1]) in named_fields for length in range(len(path) + 1))
        ]
    current = merge.value.body()
    changed = [path for path, _, _ in iter_differences(to_document(current), to_document(body))]
    if body != current:
        changed.append(())  # An editor that only reorders a set does not name the whole resource.
    if not request.update_mask.paths:
        resource = next(value for _, value in request.ListFields() if hasattr(value, root))
        populated = set(iter_paths((), to_document(getattr(resource, root))))
        return [] if changed else [path for path in contested if path in populated]
    mask_paths = (tuple(path.split(".")) for path in request.update_mask.paths)
    selected = [path[1:] for path in mask_paths if path[0] in (root, "*")]
    repeated = [prefix for prefix in selected if not any(is_within(path, prefix) for path in changed)]
    return [path for path in contested if any(is_within(path, prefix) for prefix in repeated)]
