"""Computes the stamps of a new write: it changes the fields in which it differs from the current value, and no others.

Some changes also count as changes to a related field, so that a concurrent change to that field conflicts with them:

- A change within an object confirms that the object exists. Otherwise, removing a component would silently discard a
  concurrent edit of its configuration.
- A change to a binding's members confirms its role. See `protections.py`.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

from federation.events.aspects import ROLE_BINDING
from federation.events.identifiers import Key
from federation.events.merge import Rank, Siblings, pick_winner
from federation.fields.documents import (
    Path,
    Settings,
    digest_path,
    is_object,
    is_within,
    iter_differences,
    iter_paths,
    to_document,
)
from federation.fields.join import Join, is_concurrent
from federation.fields.protections import MEMBERS_PATH, ROLE_PATH
from federation.fields.stamps import OWN_CHANGE, StampedValue, encode_stamps, read_stamped, read_unstamped
from souverix.internal.v1.event_pb2 import FieldStamps


class NewStamps(NamedTuple):
    """The values of `Event.stamps` and `Event.has_overruled`."""

    stamps: FieldStamps
    has_overruled: bool


def stamp_write(key: Key, siblings: Siblings, rank: Rank, body: Any, decides: Collection[Path] = ()) -> NewStamps:
    """Returns the stamps of a write that replaces all `siblings` with `body`.

    The write carries the overruled changes of the fields that it leaves alone, so that their conflict stays open. A
    contested field at or within one of the paths in `decides` counts as changed, even if its value stays the same.
    """
    if not siblings:
        return NewStamps(FieldStamps(), has_overruled=False)
    join = Join.start(key, siblings, rank, keeps_stamps=True) if is_concurrent(siblings) else None
    if join is None:
        winner = pick_winner(key, siblings, rank)
        value = read_stamped(winner._replace(has_overruled=False)) or read_unstamped(winner)
    else:
        value = join.value
    document = to_document(body)
    differences = list(iter_differences(value.document, document))
    if join and join.conflicts:
        decided = {*decides, *(path for path, old, new in differences if not (is_object(old) and is_object(new)))}
        for conflict in join.conflicts:
            if any(conflict.path[:length] in decided for length in range(len(conflict.path) + 1)):
                _decide(value, conflict.path)
    value.document = document
    for path, old, new in differences:
        if not (is_object(old) and is_object(new)):
            _replace(value, path, old, new)
        elif digest_path(path) not in value.overruled:  # A new stamp could rank lower, and hand the win to the removal.
            value.changes[digest_path(path)] = (OWN_CHANGE,)
        if key.aspect == ROLE_BINDING and is_within(path, MEMBERS_PATH) and ROLE_PATH in document:
            value.changes[digest_path(ROLE_PATH)] = (OWN_CHANGE,)
    return NewStamps(encode_stamps(value), bool(value.overruled))


def _decide(value: StampedValue, path: Path) -> None:
    """Makes the current value of a contested field the new write's change."""
    digest = digest_path(path)
    for candidate in value.overruled.pop(digest, ()):
        _forget_contents(value, path, candidate.value)
    if digest not in value.changes:
        value.removed.add(digest)
    value.changes[digest] = (OWN_CHANGE,)


def _replace(value: StampedValue, path: Path, old: Any, new: Any) -> None:
    """Records that the new write replaces or removes a field, with everything within it."""
    _forget_contents(value, path, old)
    for digest in map(digest_path, iter_paths(path, new)):
        value.changes[digest] = (OWN_CHANGE,)
        value.removed.discard(digest)
    if new is None:
        for digest in map(digest_path, iter_paths(path, old) if isinstance(old, Settings) else (path,)):
            value.changes[digest] = (OWN_CHANGE,)
            value.removed.add(digest)


def _forget_contents(value: StampedValue, path: Path, old: Any) -> None:
    """Drops the stamps of the fields within a value that no longer exists."""
    for inner_path in iter_paths(path, old):
        if inner_path != path:
            value.changes.pop(digest_path(inner_path), None)
            value.removed.discard(digest_path(inner_path))
