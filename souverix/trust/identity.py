"""Certificate identities and controller DNS names.

An identity is a SPIFFE ID (spiffe.io, "The SPIFFE Identity and Verifiable Identity Document") of the form
`spiffe://<trust domain>/<domain>/<kind>/<name>`. `<domain>` is the domain whose CA issued the certificate, and is also
the widest scope in which the subject can have permissions.
"""

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass

from souverix.trust.errors import NameInvalid
from souverix.typed_values import ID, ID_PATTERN

SCHEME = "spiffe://"

#: Maximum identity length in characters. SPIFFE allows 2048 bytes, but valid Souverix identities are shorter.
MAX_IDENTITY = 512

#: The name of the self-signed root CA, which issues the root domain's own CA certificate.
ROOT_NAME = "root"

#: The first label of the DNS name that nodes verify.
NODES_LABEL = "_nodes"

#: Maximum DNS name length (RFC 1035).
MAX_DNS_NAME = 253

#: Maximum trust domain length, which leaves space for the domain labels in a DNS name.
MAX_TRUST_DOMAIN = 63

_DNS_NAME = re.compile(rf"{ID_PATTERN}(\.{ID_PATTERN})*")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


class Kind(enum.StrEnum):
    """The kind of subject that an identity belongs to."""

    CONTROLLER = "controller"
    NODE = "node"
    RELAY = "relay"
    USER = "user"
    CA = "ca"


@dataclass(frozen=True, slots=True)
class Identity:
    """A parsed SPIFFE ID. Raises `NameInvalid` if any part is invalid."""

    trust_domain: str
    domain: str
    kind: Kind
    name: str

    def __post_init__(self) -> None:
        check_trust_domain(self.trust_domain)
        if not ID.accepts(self.domain):
            raise NameInvalid(f"invalid domain ID {self.domain!r}: must be {ID.expected}")
        check_identity_name(self.name)

    def __str__(self) -> str:
        return f"{SCHEME}{self.trust_domain}/{self.domain}/{self.kind}/{self.name}"

    @property
    def principal(self) -> str:
        """The subject's name in events and the audit log, such as `user:alice`."""
        return f"{self.kind}:{self.name}"

    @property
    def is_root(self) -> bool:
        """Whether this is the identity of the self-signed root certificate."""
        return self.kind is Kind.CA and self.name == ROOT_NAME

    @classmethod
    def parse(cls, text: str) -> Identity:
        """Parses an identity. Raises `NameInvalid`."""
        if len(text) > MAX_IDENTITY or not text.startswith(SCHEME):
            raise NameInvalid(
                f"invalid SPIFFE ID {text[:MAX_IDENTITY]!r}: must start with {SCHEME} and have at "
                f"most {MAX_IDENTITY} characters"
            )
        parts = text.removeprefix(SCHEME).split("/")
        if len(parts) != 4:
            raise NameInvalid(f"invalid SPIFFE ID {text!r}: expected spiffe://TRUST-DOMAIN/DOMAIN/KIND/NAME")
        trust_domain, domain, kind, name = parts
        if kind not in set(Kind):
            raise NameInvalid(f"invalid identity kind {kind!r}: must be one of {', '.join(Kind)}")
        return cls(trust_domain, domain, Kind(kind), name)


def get_domain_ca_identity(trust_domain: str, domain: str) -> Identity:
    """Returns the identity of a domain's CA. Raises `NameInvalid`."""
    return Identity(trust_domain, domain, Kind.CA, domain)


def check_identity_name(text: str) -> None:
    """Raises `NameInvalid` unless `text` is a valid subject name."""
    if not _NAME.fullmatch(text):
        raise NameInvalid(
            f"invalid name {text[:MAX_IDENTITY]!r}: must be at most 128 letters, digits, '.', '_' and "
            "'-', starting with a letter or digit"
        )


def check_trust_domain(text: str) -> None:
    """Raises `NameInvalid` unless `text` is a valid trust domain."""
    if len(text) > MAX_TRUST_DOMAIN or not _DNS_NAME.fullmatch(text):
        raise NameInvalid(
            f"invalid trust domain {text[:MAX_IDENTITY]!r}: must be a lowercase DNS name of at most "
            f"{MAX_TRUST_DOMAIN} characters"
        )


def get_node_server_name(controller_name: str) -> str:
    """Returns the DNS name that a domain's controller and relays present to nodes. Raises `NameInvalid`.

    The name cannot collide with a domain's name, because its first label is not a valid domain ID.
    """
    name = f"{NODES_LABEL}.{controller_name}"
    if len(name) > MAX_DNS_NAME:
        raise NameInvalid(f"DNS name {name} is longer than {MAX_DNS_NAME} characters")
    return name


def validate_dns_name(text: str) -> str:
    """Returns `text` if it is a lowercase DNS name without wildcards. Raises `NameInvalid` otherwise."""
    if len(text) > MAX_DNS_NAME or not _DNS_NAME.fullmatch(text):
        raise NameInvalid(
            f"invalid server name {text[:MAX_DNS_NAME]!r}: must be a lowercase DNS name without wildcards"
        )
    return text


def get_domain_dns_name(path: Sequence[str], trust_domain: str) -> str:
    """Returns a domain controller's DNS name, given the domain path from the root. Raises `NameInvalid`.

    A name constraint (RFC 5280 §4.2.1.10) restricts each domain's CA to this name and its subdomains. A certificate
    with this name can therefore come only from that domain or one of its ancestors.
    """
    name = ".".join([*reversed(path), trust_domain])
    if len(name) > MAX_DNS_NAME:
        raise NameInvalid(f"DNS name {name} is longer than {MAX_DNS_NAME} characters")
    return name
