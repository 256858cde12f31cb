"""Identities in certificates, and the DNS names of controllers.

Identities are SPIFFE ids (spiffe.io, "The SPIFFE Identity and Verifiable Identity Document") of the form
`spiffe://<trust domain>/<domain>/<kind>/<name>`. The domain is the one whose authority issued the certificate. It is
also the widest scope that the owner can ever have.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass

from souverix.trust.errors import NameInvalid

SCHEME = "spiffe://"

#: Longest identity, in characters. SPIFFE allows 2048 bytes, but these parts need no more than this.
MAX_IDENTITY = 512

#: The name of the self-signed root certificate. It is the authority above the root domain's own.
ROOT_NAME = "root"

#: First label in the DNS name of servers for nodes.
NODES_LABEL = "_nodes"

#: Longest DNS name (RFC 1035).
MAX_DNS_NAME = 253

#: Longest trust domain. It leaves room for the domains in front of it in a DNS name.
MAX_TRUST_DOMAIN = 63

_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_DNS_NAME = re.compile(rf"{_LABEL}(\.{_LABEL})*")
_DOMAIN = re.compile(_LABEL)
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


class Kind(enum.StrEnum):
    """What kind of owner an identity has."""

    CONTROLLER = "controller"
    NODE = "node"
    RELAY = "relay"
    USER = "user"
    AUTHORITY = "ca"


@dataclass(frozen=True, slots=True)
class Identity:
    """One identity. Raises `NameInvalid` if a part is not a valid name."""

    trust_domain: str
    domain: str
    kind: Kind
    name: str

    def __post_init__(self) -> None:
        check_trust_domain(self.trust_domain)
        if not _DOMAIN.fullmatch(self.domain):
            raise NameInvalid(
                f"{self.domain!r} is not a domain: lower-case letters, digits and '-', at most 63"
            )
        check_identity_name(self.name)

    def __str__(self) -> str:
        return f"{SCHEME}{self.trust_domain}/{self.domain}/{self.kind}/{self.name}"

    @property
    def principal(self) -> str:
        """The owner's name in the audit log and in events, for example `user:alice`."""
        return f"{self.kind}:{self.name}"

    @property
    def is_root(self) -> bool:
        """Whether this is the identity of the self-signed root certificate."""
        return self.kind is Kind.AUTHORITY and self.name == ROOT_NAME

    @classmethod
    def parse(cls, text: str) -> Identity:
        """Parses an identity. Raises `NameInvalid`."""
        if len(text) > MAX_IDENTITY or not text.startswith(SCHEME):
            raise NameInvalid(
                f"{text[:MAX_IDENTITY]!r} is not a SPIFFE id of at most {MAX_IDENTITY}"
            )
        parts = text.removeprefix(SCHEME).split("/")
        if len(parts) != 4:
            raise NameInvalid(f"{text!r} is not spiffe://TRUST-DOMAIN/DOMAIN/KIND/NAME")
        trust_domain, domain, kind, name = parts
        if kind not in set(Kind):
            raise NameInvalid(f"{kind!r} is none of {', '.join(Kind)}")
        return cls(trust_domain, domain, Kind(kind), name)


def authority_of(trust_domain: str, domain: str) -> Identity:
    """The identity of a domain's certificate authority. Raises `NameInvalid`."""
    return Identity(trust_domain, domain, Kind.AUTHORITY, domain)


def check_identity_name(text: str) -> None:
    """Raises `NameInvalid` unless the text is a valid name for the owner of an identity."""
    if not _NAME.fullmatch(text):
        raise NameInvalid(
            f"{text[:MAX_IDENTITY]!r} is not a name: letters, digits, '.', '_' and '-', at most 128, beginning with a "
            "letter or a digit"
        )


def check_trust_domain(text: str) -> None:
    """Raises `NameInvalid` unless the text is a valid trust domain."""
    if len(text) > MAX_TRUST_DOMAIN or not _DNS_NAME.fullmatch(text):
        raise NameInvalid(
            f"{text[:MAX_IDENTITY]!r} is not a trust domain: a DNS name in lower case, at most {MAX_TRUST_DOMAIN}"
        )


def nodes_name_of(controller_name: str) -> str:
    """The DNS name of the servers for a domain's nodes: its controller and its relays.

    It cannot be the name of a domain, because its first label is not a valid domain id. Raises `NameInvalid`.
    """
    name = f"{NODES_LABEL}.{controller_name}"
    if len(name) > MAX_DNS_NAME:
        raise NameInvalid(f"{name} is longer than a DNS name may be ({MAX_DNS_NAME})")
    return name


def checked_dns_name(text: str) -> str:
    """Returns the text if it is a server's DNS name, in lower case and without wildcard. Raises `NameInvalid`."""
    if len(text) > MAX_DNS_NAME or not _DNS_NAME.fullmatch(text):
        raise NameInvalid(f"{text[:MAX_DNS_NAME]!r} is not a DNS name of one server, in lower case")
    return text


def dns_name_of(path: Sequence[str], trust_domain: str) -> str:
    """The DNS name of a domain's controller, from the domain's path, root first.

    A name constraint (RFC 5280 §4.2.1.10) limits a domain's authority to this name and the names below it. So a server
    that proves this name is the controller of that domain or of one above. Raises `NameInvalid`.
    """
    name = ".".join([*reversed(path), trust_domain])
    if len(name) > MAX_DNS_NAME:
        raise NameInvalid(f"{name} is longer than a DNS name may be ({MAX_DNS_NAME})")
    return name
