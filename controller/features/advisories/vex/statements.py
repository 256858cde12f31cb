"""The format-independent VEX statement, and helpers shared by the format parsers."""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from controller.features.advisories.vex.products import Product, ProductIdentity, all_of, any_of
from controller.features.supply.sboms.component import SbomComponent
from souverix.formatting import quote_truncated
from souverix.trust.evidence.documents import BadDocument

Json = dict[str, Any]

#: Maximum length of a reason, which is repeated for every suppressed finding in a response.
MAX_REASON_CHARS: Final = 300

#: Maximum number of IDs per statement. Every ID adds an index entry.
MAX_IDS: Final = 32


class VexStatement(NamedTuple):
    """A VEX document's statement about one vulnerability in one product."""

    #: The vulnerability's IDs, in upper case.
    ids: frozenset[str]
    time_ms: int
    #: True for "not affected" and "fixed". False for "affected" and "under investigation".
    suppresses: bool
    reason: str
    product: ProductIdentity
    #: The package within the product, or None for all packages.
    package: ProductIdentity | None = None

    @property
    def is_identified(self) -> bool:
        """Whether the statement identifies its product and package well enough to match a finding."""
        return self.product.is_known and (self.package is None or self.package.is_known)

    def applies_to(self, component: SbomComponent, product: Product) -> bool:
        """Returns whether the statement applies to a component of a product.

        If the match is uncertain, only non-suppressing statements apply, so that no finding is hidden by mistake.
        """
        result = any_of((self.product.matches_product(product), self.product.matches_package(component)))
        return self._applies_within(result, component)

    def applies_to_dependency(self, component: SbomComponent, program: SbomComponent) -> bool:
        """Returns whether the statement's product is `program`, and the statement covers its library `component`."""
        is_product = self.product.matches_package(program)
        if is_product and (self.product.digest or self.product.repository):
            # Only the artifact can confirm a digest or repository, and `applies_to` checks that.
            is_product = None
        return self._applies_within(is_product, component)

    def _applies_within(self, is_product: bool | None, component: SbomComponent) -> bool:
        result = is_product
        if self.package is not None and result is not False:
            result = all_of((result, self.package.matches_package(component)))
        return not self.suppresses if result is None else result


def build_malformed_error(message: str) -> BadDocument:
    """Returns the error for a malformed VEX document."""
    return BadDocument("VEX_MALFORMED", message)


def get_field[T](parent: Json, name: str, kind: type[T]) -> T:
    """Returns a JSON field, or an empty value if it is absent. Raises `BadDocument` if it has the wrong type."""
    value = parent.get(name)
    if value is None:
        return kind()
    if not isinstance(value, kind):
        raise build_malformed_error(f"{name!r} has the wrong type: {quote_truncated(value)}")
    return value


def get_list[T](parent: Json, name: str, kind: type[T]) -> list[T]:
    """Returns a JSON list field. Raises `BadDocument` if an item has the wrong type."""
    return [get_field({name: item}, name, kind) for item in get_field(parent, name, list)]


def normalize_ids(name: str, aliases: Iterable[str]) -> frozenset[str]:
    """Returns a statement's normalized IDs, stripping URL prefixes. Raises `BadDocument` for none or too many.

    A CVE's aliases are ignored, because they may be advisories that also cover other vulnerabilities.
    """
    ids = [id_.rstrip("/").rpartition("/")[2].upper() for id_ in (name, *aliases) if id_]
    if not ids:
        raise build_malformed_error("a statement has no vulnerability ID")
    if name and ids[0].startswith("CVE-"):
        return frozenset(ids[:1])
    if len(ids) > MAX_IDS:
        raise build_malformed_error(f"vulnerability {quote_truncated(ids[0])} has more than {MAX_IDS} IDs")
    return frozenset(ids)


def get_first_time_ms(*fields: tuple[Json, str]) -> int:
    """Returns the first non-empty timestamp among the (object, field name) pairs, in Unix milliseconds.

    Timestamps without a time zone are read as UTC. Raises `BadDocument` if the timestamp is missing or invalid.
    """
    text = next(filter(None, (get_field(*field, str) for field in fields)), "")
    try:
        time = datetime.fromisoformat(text.upper())
    except ValueError as error:
        problem = f"{quote_truncated(text)} is not a valid timestamp" if text else f"{fields[-1][1]!r} is missing"
        raise build_malformed_error(f"{problem}; timestamps are required to determine the latest statement") from error
    return int(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)


def is_suppressing(status: str, statuses: dict[str, bool]) -> bool:
    """Returns whether `status` suppresses findings. Raises `BadDocument` if it is not in `statuses`."""
    if status not in statuses:
        raise build_malformed_error(f"status {quote_truncated(status)} is not one of {', '.join(statuses)}")
    return statuses[status]


def format_reason(status: str, justification: str, detail: str) -> str:
    """Formats a one-line reason, such as "not affected: vulnerable code not present"."""
    status, justification, detail = (text[:MAX_REASON_CHARS] for text in (status, justification, detail))
    parts = (status.replace("_", " "), justification.replace("_", " "), detail)
    return " ".join(": ".join(filter(None, parts)).split())[:MAX_REASON_CHARS]
