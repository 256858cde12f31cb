"""Three-way merge of JSON documents, for concurrent edits in the console.

The result contains every change that either side made to the base, unless it reports an overlap. Objects merge by key.
Lists and scalars, including encrypted secrets, are atomic.

    base          ours          theirs              result
    {a: 1}        {a: 2}        {a: 1, b: 3}        {a: 2, b: 3}
    {a: 1}        {}            {a: 1, b: 3}        {b: 3}
    {a: 1}        {a: 2}        {a: 3}              overlap at a
    {a: [1]}      {a: [1, 2]}   {a: [0, 1]}         overlap at a

Removing an object overlaps with any edit inside it.
"""

import json
from typing import Any, Final, NamedTuple

Document = dict[str, Any]
Path = tuple[str, ...]

#: Marks a missing key. `None` is a value: JSON's null.
_ABSENT: Final = object()


class MergeResult(NamedTuple):
    """The result of a three-way merge."""

    #: The merged document. It has our value wherever the sides overlap.
    document: Document
    #: The paths that the two sides changed in different ways, sorted.
    overlaps: list[Path]


def merge_documents(base: Document, ours: Document, theirs: Document) -> MergeResult:
    """Combines the changes that `ours` and `theirs` made to `base`. The arguments are not modified."""
    overlaps: list[Path] = []
    return MergeResult(_merge((), base, ours, theirs, overlaps), overlaps)


def _merge(path: Path, base: Any, ours: Any, theirs: Any, overlaps: list[Path]) -> Any:
    if _is_json_equal(base, theirs) or _is_json_equal(ours, theirs):
        return ours
    if _is_json_equal(base, ours):
        return theirs
    is_removed = ours is _ABSENT or theirs is _ABSENT
    objects: list[Any] = [{} if side is _ABSENT else side for side in (base, ours, theirs)]
    if is_removed or not all(isinstance(side, dict) for side in objects):
        overlaps.append(path)
        return ours
    merged = {}
    for key in sorted(set().union(*objects)):
        base_value, our_value, their_value = (side.get(key, _ABSENT) for side in objects)
        if (value := _merge((*path, key), base_value, our_value, their_value, overlaps)) is not _ABSENT:
            merged[key] = value
    return merged


def _is_json_equal(left: Any, right: Any) -> bool:
    if left is _ABSENT or left != right:
        return left is right
    # Python considers True equal to 1, but JSON does not.
    return json.dumps(left, sort_keys=True) == json.dumps(right, sort_keys=True)
