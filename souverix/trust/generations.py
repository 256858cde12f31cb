"""CA generations, with which a client tells a domain's current CA from a stolen predecessor.

The issuer raises the generation when it replaces a controller or a compromised CA. A planned rotation keeps the
generation, so that clients accept both CAs and the rotation can be rolled back.

Like the lineage (`souverix.trust.lineage`), the generation is a directoryName subject alternative name with a single
dnQualifier attribute, `generation:<number>`. A certificate without it has generation 0.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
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

_FORMAT: Final = re.compile(r"generation:([0-9]{1,18})")


def get_generation(ca: x509.Certificate) -> int:
    """Returns a CA certificate's generation, or 0 if it has no valid one."""
    for name in get_extension(ca, x509.SubjectAlternativeName) or ():
        if isinstance(name, x509.DirectoryName):
            for attribute in name.value.get_attributes_for_oid(NameOID.DN_QUALIFIER):
                if match := _FORMAT.fullmatch(str(attribute.value)):
                    return int(match[1])
    return 0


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
    attribute = x509.NameAttribute(NameOID.DN_QUALIFIER, f"generation:{generation}")
    return x509.DirectoryName(x509.Name([attribute]))
