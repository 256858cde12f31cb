"""A VEX statement in one form for all formats, and what their readers share."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, TypeVar

from controller.features.advisories.vex.products import Identity, Product, all_of, any_of
from controller.features.supply.sboms.sbom import Component
from souverix.trust.evidence.documents import BadDocument

T = TypeVar("T")
Json = dict[str, Any]

#: Characters of a reason that are kept. Each suppressed finding of a reply repeats it.
MAX_REASON_CHARS: Final = 300

#: Most ids of one statement, which is indexed under each.
MAX_IDS: Final = 32


class Statement(NamedTuple):
    """What a document says about one vulnerability in one product."""

    #: Ids of the vulnerability, in upper case.
    ids: frozenset[str]
    time_ms: int
    #: True: the product is not affected, or fixed. False: it is affected, or that is not known yet.
    suppresses: bool
    reason: str
    product: Identity
    #: The package in the product. None: all of them.
    package: Identity | None = None

    @property
    def is_identified(self) -> bool:
        """Whether any finding can match it."""
        return self.product.is_known and (self.package is None or self.package.is_known)

    def applies_to(self, component: Component, product: Product) -> bool:
        """Tells whether it is about a package in a product. In doubt, only a statement that suppresses nothing is."""
        answer = any_of((self.product.is_product(product), self.product.is_package(component)))
        if self.package is not None and answer is not False:
            answer = all_of((answer, self.package.is_package(component)))
        return not self.suppresses if answer is None else answer


def malformed(message: str) -> BadDocument:
    """Returns the error for a document that breaks the rules of its format."""
    return BadDocument("VEX_MALFORMED", message)


def member(parent: Json, name: str, kind: type[T]) -> T:
    """Returns a member of an object; an empty one if it is absent. Raises `BadDocument` if it has another type."""
    value = parent.get(name)
    if value is None:
        return kind()
    if not isinstance(value, kind):
        raise malformed(f"{name!r} has the wrong type: {str(value)[:80]}")
    return value


def items(parent: Json, name: str, kind: type[T]) -> list[T]:
    """Returns a list in an object. Raises `BadDocument` if an item has another type."""
    return [member({name: each}, name, kind) for each in member(parent, name, list)]


def ids_of(name: str, aliases: Iterable[str]) -> frozenset[str]:
    """Returns the ids of a statement, which may be the ends of URLs. Raises `BadDocument` if there is none.

    A CVE stands alone: its aliases may be advisories that are about other vulnerabilities, too.
    """
    ids = [each.rstrip("/").rpartition("/")[2].upper() for each in (name, *aliases) if each]
    if not ids:
        raise malformed("a statement names no vulnerability")
    if name and ids[0].startswith("CVE-"):
        return frozenset(ids[:1])
    if len(ids) > MAX_IDS:
        raise malformed(f"{ids[0][:80]} has more than {MAX_IDS} ids")
    return frozenset(ids)


def first_time_ms(*places: tuple[Json, str]) -> int:
    """Returns the first of some members that is set, as a time. Without a zone, it is UTC. Raises `BadDocument`."""
    text = next(filter(None, (member(*place, str) for place in places)), "")
    try:
        time = datetime.fromisoformat(text.upper())
    except ValueError as error:
        problem = f"{text[:80]!r} is no time" if text else f"{places[-1][1]!r} is missing"
        raise malformed(f"{problem}, so the latest statement cannot be told") from error
    return int(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)


def meaning_of(status: str, statuses: dict[str, bool]) -> bool:
    """Returns whether a status suppresses, by the table of its format. Raises `BadDocument`."""
    if status not in statuses:
        raise malformed(f"the status {status[:80]!r} is none of {', '.join(statuses)}")
    return statuses[status]


def reason_of(status: str, justification: str, detail: str) -> str:
    """Returns one line for people, such as "not affected: vulnerable code not present"."""
    status, justification, detail = (e[:MAX_REASON_CHARS] for e in (status, justification, detail))
    parts = (status.replace("_", " "), justification.replace("_", " "), detail)
    return " ".join(": ".join(filter(None, parts)).split())[:MAX_REASON_CHARS]
