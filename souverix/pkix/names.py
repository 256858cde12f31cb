"""Distinguished names, general names and name constraints (RFC 5280 sections 4.2.1.6, 4.2.1.10 and 7.1)."""

import enum
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple, Self

#: Maximum length of a name in a message.
_MAX_NAME_CHARACTERS: Final = 200

_ATTRIBUTE_LABELS: Final = {
    "2.5.4.3": "CN", "2.5.4.6": "C", "2.5.4.7": "L", "2.5.4.8": "ST", "2.5.4.10": "O", "2.5.4.11": "OU",
    "1.2.840.113549.1.9.1": "EMAIL",
}  # fmt: skip

#: A host name, which may be a wildcard. The lookahead excludes IPv4 addresses.
_HOST: Final = re.compile(r"(?![0-9.]+$)(\*\.)?[\w-]+(\.[\w-]+)*", re.ASCII)
_URI: Final = re.compile(r"[\w+.-]+://([^/?#@]*@)?(?P<host>[^/?#:]*)(:[0-9]*)?([/?#].*)?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Name:
    """A distinguished name. Comparison ignores string types, case, extra spaces and the order within a set."""

    normalized: tuple[frozenset[str], ...]
    #: Short and printable, even if the name is hostile.
    text: str = field(compare=False)
    #: The values of the legacy emailAddress attribute.
    email_addresses: tuple[str, ...] = field(compare=False)

    @classmethod
    def from_attributes(cls, attribute_sets: Iterable[Iterable[tuple[str, object]]]) -> Self:
        """Builds a name from sets of (dotted object identifier, value) pairs, in their encoded order."""
        parts = [[_format_attribute(*pair) for pair in pairs] for pairs in attribute_sets]
        text = ",".join("+".join(part) for part in reversed(parts))
        return cls(
            tuple(frozenset(map(str.casefold, part)) for part in parts),
            "".join(filter(str.isprintable, text[:_MAX_NAME_CHARACTERS])),
            tuple(
                attribute.removeprefix("EMAIL=")
                for part in parts
                for attribute in part
                if attribute.startswith("EMAIL=")
            ),
        )

    def __str__(self) -> str:
        return self.text


class NameForm(enum.Enum):
    """The type of a general name."""

    DNS = enum.auto()
    EMAIL = enum.auto()
    URI = enum.auto()
    IP = enum.auto()
    DIRECTORY = enum.auto()
    #: Any form that has no matching rule, or that the parser does not decode.
    OTHER = enum.auto()


class GeneralName(NamedTuple):
    """A subject's name, or a subtree in a name constraint."""

    form: NameForm
    #: A `Name` for the form `DIRECTORY`. IP subtrees use CIDR notation.
    value: str | Name


class NameConstraints(NamedTuple):
    """The subtrees in which a CA may and may not certify names."""

    permitted: tuple[GeneralName, ...]
    excluded: tuple[GeneralName, ...]

    def allows(self, name: GeneralName) -> bool:
        """Returns whether a name is within a permitted subtree and outside all excluded subtrees.

        Only subtrees of the name's own form apply: a constraint on DNS names does not restrict email addresses. If a
        subtree applies but the name cannot be compared with it, the name is not allowed.
        """
        permitted = [subtree for subtree in self.permitted if subtree.form is name.form]
        excluded = [subtree for subtree in self.excluded if subtree.form is name.form]
        try:
            if any(_overlaps(name, subtree) for subtree in excluded):
                return False
            return not permitted or any(_is_within(name, subtree) for subtree in permitted)
        except ValueError:
            return False


def is_in_dns_subtree(name: str, subtree: str) -> bool:
    """Returns whether a DNS name is `subtree` or a subdomain of it. A leading dot selects only the subdomains."""
    name, subtree = name.lower(), subtree.lower()
    return subtree in ("", name) or name.endswith("." + subtree.removeprefix("."))


def _format_attribute(oid: str, value: object) -> str:
    return f"{_ATTRIBUTE_LABELS.get(oid, oid)}={' '.join(str(value).split())}"


def _overlaps(name: GeneralName, subtree: GeneralName) -> bool:
    """Like `_is_within`, but also true for the wildcard `*.example.com` and the subtree `a.example.com`."""
    if _is_within(name, subtree):
        return True
    wildcard = "*." + str(subtree.value).partition(".")[2]
    return name.form is NameForm.DNS and str(name.value).lower() == wildcard.lower()


def _is_within(name: GeneralName, subtree: GeneralName) -> bool:
    """Compares a name with a subtree of the same form. Raises `ValueError` if they cannot be compared."""
    match name.form, name.value, subtree.value:
        case NameForm.DIRECTORY, Name(normalized=parts), Name(normalized=prefix):
            return parts[: len(prefix)] == prefix
        case NameForm.DNS, str(host), str(base) if _HOST.fullmatch(host):
            return is_in_dns_subtree(host, base)
        case NameForm.IP, str(address), str(network):
            return ip_address(address) in ip_network(network)
        case NameForm.EMAIL, str(address), str(base):
            mailbox, host = address.split("@")
            base_mailbox, _, base_host = base.rpartition("@")
            return _matches_host(host, base_host) and base_mailbox in ("", mailbox.strip('"'))
        case NameForm.URI, str(uri), str(base) if parsed := _URI.fullmatch(uri):
            return _matches_host(parsed["host"], base)
    raise ValueError("the name is malformed, or its form has no matching rule")


def _matches_host(host: str, base: str) -> bool:
    """In email and URI constraints, `example.com` is a single host, and `.example.com` is all its subdomains."""
    if not _HOST.fullmatch(host):
        raise ValueError("the name does not contain a host name")
    if base and not base.startswith("."):
        return host.lower() == base.lower()
    return is_in_dns_subtree(host, base)
