"""The parser-independent view of a certificate that path validation works on."""

import enum
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from datetime import datetime
from typing import Self

from souverix.pkix.names import GeneralName, Name, NameConstraints


class Problem(enum.Enum):
    """Why a certificate is rejected."""

    MALFORMED = enum.auto()
    UNKNOWN_ISSUER = enum.auto()
    BAD_SIGNATURE = enum.auto()
    ISSUER_NOT_CA = enum.auto()
    NOT_YET_VALID = enum.auto()
    EXPIRED = enum.auto()
    CONSTRAINT_VIOLATED = enum.auto()
    WRONG_PURPOSE = enum.auto()


class CertificateError(ValueError):
    """A certificate is malformed or not trusted. The message is printable, even if the certificate is hostile."""

    def __init__(self, message: str, problem: Problem = Problem.MALFORMED) -> None:
        super().__init__(message)
        self.problem = problem


@dataclass(frozen=True, slots=True, eq=False)
class Certificate(ABC):
    """The fields that path validation needs. Certificates are equal if their encodings are equal."""

    der: bytes = field(repr=False)
    subject: Name
    issuer: Name
    not_before: datetime
    not_after: datetime
    is_signed_with_sha1: bool
    is_ca: bool
    #: How many CAs may follow this one in a path. None if there is no limit.
    max_path_length: int | None
    #: RFC 5280's names in snake case, such as "key_cert_sign". None if the extension is absent.
    key_usages: frozenset[str] | None
    #: Dotted object identifiers. None if the extension is absent.
    extended_key_usages: frozenset[str] | None
    #: Dotted object identifiers.
    critical_extensions: frozenset[str]
    name_constraints: NameConstraints | None

    @abstractmethod
    def has_valid_signature(self, issuer: Self) -> bool:
        """Returns whether the issuer's key created this certificate's signature."""

    @abstractmethod
    def read_alternative_names(self) -> tuple[GeneralName, ...]:
        """Parses the subject alternative names, which only name constraints need. Raises `CertificateError`."""

    @property
    def can_issue(self) -> bool:
        """Whether the key may sign certificates."""
        return self.is_ca and (self.key_usages is None or "key_cert_sign" in self.key_usages)

    def is_signed_by(self, issuer: Self) -> bool:
        """Returns whether the issuer's name and signature match. Does not check that the issuer is a CA."""
        return self.issuer == issuer.subject and self.has_valid_signature(issuer)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Certificate) and self.der == other.der

    def __hash__(self) -> int:
        return hash(self.der)
