"""Computes the content that an undo writes, which keeps the secrets that were rotated since.

A *rotation* is an edit that changes nothing but secrets in a component's configuration. A secret that changes together
with other values may belong to them, as a password belongs to a host, so it is reverted with them. For example:

    revisions, oldest first                         content of an undo to the first
    1.0 with A, 2.0 with A, 2.0 with B              1.0 with B
    1.0 with A, 2.0 with B                          1.0 with B
    host x with A, host y with B, host y with C     host x with A
    1.0 with A, 1.0 with B                          1.0 with A, because the undo has nothing else to revert
"""

from collections.abc import Mapping
from copy import deepcopy
from functools import lru_cache
from itertools import pairwise, takewhile

from controller.fleet.revisions.edits import MAX_REVISIONS, extract_snapshot
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.revisions.revision import Revision
from souverix.trust.documents import Json, document_to_struct, struct_to_document
from souverix.trust.secret_values import PREFIX, iter_secrets
from souverix.v1.policy_pb2 import PolicySpec


def build_undo_content(history: PolicyHistory, target: Revision) -> PolicySpec:
    """Returns the spec of `target` with the rotations that the policy has had since. It must not be modified."""
    if PREFIX.encode() not in target.spec.SerializeToString():
        return target.spec
    later_revisions = [
        revision
        for revision in takewhile(lambda revision: revision.id != target.id, history.revisions)
        if revision.is_approved and not (revision.is_loser or revision.is_deletion)
    ]
    content = deepcopy(target.spec)
    for older, newer in pairwise((target, *reversed(later_revisions))):
        for name, replacements in _find_rotations(older, newer).items():
            if name in content.components and (configuration := content.components[name].configuration):
                rotated = _replace_in_object(struct_to_document(configuration), replacements)
                configuration.CopyFrom(document_to_struct(rotated))
    return target.spec if extract_snapshot(content) == extract_snapshot(history.revisions[0].spec) else content


# A list of revisions asks for the same pairs once per revision.
@lru_cache(maxsize=MAX_REVISIONS)
def _find_rotations(older: Revision, newer: Revision) -> dict[str, dict[str, str]]:
    """Returns, by component, the ciphertexts that an edit has rotated, each with its replacement."""
    rotations = {}
    for name in older.spec.components.keys() & newer.spec.components.keys():
        old, new = (struct_to_document(revision.spec.components[name].configuration) for revision in (older, newer))
        replacements = {a: b for (_, a), (_, b) in zip(iter_secrets(old), iter_secrets(new), strict=False) if a != b}
        if replacements and _replace_in_object(old, replacements) == new:
            rotations[name] = replacements
    return rotations


def _replace_in_object(document: dict[str, Json], replacements: Mapping[str, str]) -> dict[str, Json]:
    return {name: _replace_secrets(child, replacements) for name, child in document.items()}


def _replace_secrets(document: Json, replacements: Mapping[str, str]) -> Json:
    if isinstance(document, dict):
        return _replace_in_object(document, replacements)
    if isinstance(document, list):
        return [_replace_secrets(item, replacements) for item in document]
    return replacements.get(document, document) if isinstance(document, str) else document
