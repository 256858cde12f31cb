"""CA generations, with which a client tells a domain's current CA from a stolen predecessor.

The issuer raises the generation when it replaces a controller or a compromised CA. A planned rotation keeps the
generation, so that clients accept both CAs and the rotation can be rolled back.

Like the lineage (`souverix.trust.lineage`), the generation is a directoryName subject alternative name with a single
dnQualifier attribute, `generation:<number>`. A certificate without it has generation 0.

A re-signed CA also names the other keys of its planned rotations, even rolled-back ones, as `alternate:<key hash>`.
Clients then know that these keys belong to one controller, and compare the generations that they have issued.
"""

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.x509.oid import NameOID

from souverix.trust.certificates import get_extension

#: The highest generation that a certificate can carry.
MAX_GENERATION: Final = 10**18 - 1

#: How far an inherited generation may be ahead of the clock. Only a stolen parent issues a higher one, which would
#: leave no room for a successor. Lowering it is safe, because that parent's replacement outranks all that it issued.
_MAX_LEAD_S: Final = 100 * 365 * 86_400

_GENERATION: Final = re.compile(r"generation:([0-9]{1,18})")
_ALTERNATE_KEY: Final = re.compile(r"alternate:([0-9a-f]{64})")


def get_generation(ca: x509.Certificate) -> int:
    """Returns a CA certificate's generation, or 0 if it has no valid one."""
    return int(next(_iter_qualifiers(ca, _GENERATION), 0))


def get_alternate_keys(ca: x509.Certificate) -> tuple[str, ...]:
    """Returns the hexadecimal hashes of the other keys in a CA's planned rotations."""
    return tuple(_iter_qualifiers(ca, _ALTERNATE_KEY))


def highest_generation(cas: Iterable[x509.Certificate], now: datetime) -> int:
    """Returns the generation that a planned successor of `cas` keeps, and that a replacement must exceed."""
    return min(max(map(get_generation, cas), default=0), int(now.timestamp()) + _MAX_LEAD_S)


def next_generation(former_cas: Iterable[x509.Certificate], now: datetime) -> int:
    """Returns the generation for a CA that replaces `former_cas`.

    The result is at least the Unix time, so that a restored issuer does not reuse a generation that it has forgotten.
    """
    return max(highest_generation(former_cas, now) + 1, int(now.timestamp()))


def generation_name(generation: int) -> x509.DirectoryName:
    """Returns the subject alternative name that carries a generation."""
    return _qualifier_name(f"generation:{generation}")


def alternate_key_name(key_hash: bytes) -> x509.DirectoryName:
    """Returns the subject alternative name that carries the other key in a planned rotation."""
    return _qualifier_name(f"alternate:{key_hash.hex()}")


def _qualifier_name(value: str) -> x509.DirectoryName:
    return x509.DirectoryName(x509.Name([x509.NameAttribute(NameOID.DN_QUALIFIER, value)]))


def _iter_qualifiers(ca: x509.Certificate, pattern: re.Pattern[str]) -> Iterator[str]:
    for name in get_extension(ca, x509.SubjectAlternativeName) or ():
        if isinstance(name, x509.DirectoryName):
            for attribute in name.value.get_attributes_for_oid(NameOID.DN_QUALIFIER):
                if match := pattern.fullmatch(str(attribute.value)):
                    yield match[1]
