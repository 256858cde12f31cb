"""Canonical resource names in audit entries, and the short forms that users can search by."""

import re
from typing import Final

#: Matches resources whose canonical name omits the domain. For example, a node keeps its name when it moves.
_WITHOUT_DOMAIN: Final = re.compile(
    r"domains/[^/]+/((?:nodes|commands|conflicts|controllers|domains|attention|unapplied)/.+)"
)

#: CLI kind names for the collections where dropping the trailing "s" does not give the kind.
_KINDS: Final = {
    "join-tokens": ("token", "tokens"),
    "policies": ("policy",),
    "bindings": ("role-binding", "role-bindings"),
    "unapplied": ("unapplied-batch", "unapplied-batches"),
}


def canonical_name(name: str) -> str:
    """Returns the name that the API uses: "nodes/n1" for "domains/north/nodes/n1"."""
    match = _WITHOUT_DOMAIN.fullmatch(name)
    return match[1] if match else name


def audit_resource_name(domain: str, subject: str) -> str:
    """Returns the canonical resource name for a subject in a domain."""
    return canonical_name(f"domains/{domain}/{subject}")


def matches_resource_name(name: str, query: str) -> bool:
    """Returns whether `query` refers to the canonical `name`, either exactly or in the form [KIND/][DOMAIN/]ID."""
    if name == query:
        return True
    if "/" not in name or query.rpartition("/")[2] not in name:
        return False
    segments = name.split("/")
    if segments[0] == "domains":
        collection, ids = segments[::2][-1], segments[1::2]
    else:
        collection, ids = segments[0], segments[1:]
    kinds = (collection, *_KINDS.get(collection, (collection.removesuffix("s"),)))
    short_forms = ("/".join(ids), ids[-1])
    kind, _, rest = query.partition("/")
    return query in short_forms or (kind in kinds and rest in short_forms)
