"""The one name of a resource in audit entries, and the shorter names by which people ask for it."""

from __future__ import annotations

import re
from typing import Final

#: Resources whose names have no domain, so that a node keeps its name when it moves.
_WITHOUT_DOMAIN: Final = re.compile(
    r"domains/[^/]+/((?:nodes|commands|conflicts|controllers|domains|attention|unapplied)/.+)"
)

#: What the command line calls the resources of a collection, if that is not its name without the "s".
_KINDS: Final = {
    "join-tokens": ("token", "tokens"),
    "policies": ("policy",),
    "bindings": ("role-binding", "role-bindings"),
    "unapplied": ("unapplied-batch", "unapplied-batches"),
}


def canonical(name: str) -> str:
    """Returns the name that the API uses: "nodes/n1" for "domains/north/nodes/n1"."""
    found = _WITHOUT_DOMAIN.fullmatch(name)
    return found[1] if found else name


def name_of(domain: str, subject: str) -> str:
    """Returns the canonical name of the subject of a fact."""
    return canonical(f"domains/{domain}/{subject}")


def is_called(name: str, asked: str) -> bool:
    """Tells whether `asked` is a form of a canonical name: itself, or [KIND/][DOMAIN/]ID."""
    if name == asked:
        return True
    if "/" not in name or asked.rpartition("/")[2] not in name:
        return False
    words = name.split("/")
    if words[0] == "domains":
        collection, ids = words[::2][-1], words[1::2]
    else:
        collection, ids = words[0], words[1:]
    kinds = (collection, *_KINDS.get(collection, (collection.removesuffix("s"),)))
    short = ("/".join(ids), ids[-1])
    kind, _, rest = asked.partition("/")
    return asked in short or (kind in kinds and rest in short)
