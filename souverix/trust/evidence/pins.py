"""The signers that the owner of a node has pinned, and the successions by which these pins change.

Pins are a TOML text. A succession is a DSSE envelope with the text of the next generation, signed by a threshold of
the signers of the one before, as a root of TUF is. Nothing here depends on the time.
"""

from __future__ import annotations

import contextlib
import re
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from souverix.settings.declaration import Rule, at_least, from_table, max_entries
from souverix.trust.evidence.envelopes import MAX_SIGNATURES, Envelope, read_envelope, signed_by
from souverix.trust.evidence.keys import SUPPORTED_KEYS, PublicKey, is_supported

SUCCESSION_TYPE: Final = "application/vnd.souverix.pins+toml"

#: In base64 and with its signatures, this fits into an envelope.
MAX_PINS_BYTES: Final = 16 * 1024

#: Most successions that a node is sent, and looks at. At 32 KiB each, they fit into half a frame.
MAX_SUCCESSIONS: Final = 16

#: Stands for every component.
ALL: Final = "*"

_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_Name = Annotated[
    str, Rule("1 to 63 letters, digits, '.', '_' or '-'", re.compile(_NAME).fullmatch)
]
_Components = tuple[
    Annotated[str, Rule("the name of a component, or *", re.compile(rf"\*|{_NAME}").fullmatch)], ...
]


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedSigner:
    """One key, and what it may sign."""

    #: In PEM.
    public_key: str
    #: The components whose releases it may sign.
    components: _Components = ()
    #: True: its signature counts for the next generation of the pins.
    signs_pins: bool = False

    @property
    def key(self) -> PublicKey:
        """The key. Raises `ValueError`."""
        try:
            key = load_pem_public_key(self.public_key.encode())
        except (ValueError, UnsupportedAlgorithm) as error:
            raise ValueError("it is no public key in PEM") from error
        if self.public_key.count("-----BEGIN") > 1:
            raise ValueError("it has several keys; make each one a signer")
        if not is_supported(key):
            raise ValueError(SUPPORTED_KEYS)
        return key


@dataclass(frozen=True, slots=True, kw_only=True)
class Pins:
    """One generation of pins."""

    #: The same in all generations. It keeps the successions of other pins with the same signers apart.
    name: _Name
    signers: Annotated[dict[_Name, PinnedSigner], max_entries(32)] = field(default_factory=dict)
    generation: Annotated[int, at_least(1, 1_000_000)] = 1
    #: How many signers with `signs_pins` must sign the next generation.
    threshold: Annotated[int, at_least(1, MAX_SIGNATURES)] = 1
    #: The components for which a signature of the digest is not enough.
    require_statement: _Components = ()
    #: The model of the node, if it is not the one that its firmware tells. Only that in the node's own file counts.
    hardware_model: str = ""

    def keys_for(self, component: str) -> dict[str, PublicKey]:
        """Returns the keys that may sign the releases of a component, by the name of the signer."""
        signers = self.signers.items()
        return {name: each.key for name, each in signers if {component, ALL} & {*each.components}}

    def requires_statement(self, component: str) -> bool:
        """Returns whether a release of a component needs a statement."""
        return bool({component, ALL} & {*self.require_statement})

    def covers(self, component: str) -> bool:
        """Returns whether the releases of a component are verified."""
        return bool(self.keys_for(component)) or self.requires_statement(component)

    def signers_of(self, succession: Envelope) -> list[str]:
        """Returns the signers whose signatures of a succession count."""
        signers = self.signers.items()
        return [name for name, s in signers if s.signs_pins and signed_by(succession, s.key)]

    def precedes(self, other: Pins) -> bool:
        """Returns whether other pins claim to be the next generation of these."""
        return (other.name, other.generation) == (self.name, self.generation + 1)


def read_pins(text: bytes) -> Pins:
    """Parses pins, and checks their keys. Raises `ValueError`."""
    if len(text) > MAX_PINS_BYTES:
        raise ValueError(f"pins have at most {MAX_PINS_BYTES} bytes")
    try:
        table = tomllib.loads(text.decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not TOML: {error}") from error
    pins = from_table(Pins, table)
    if not pins.signers:
        raise ValueError("there is no signer")
    keys: list[PublicKey] = []
    for name, signer in pins.signers.items():
        try:
            keys.append(signer.key)
        except ValueError as error:
            raise ValueError(f"signers.{name}.public_key: {error}") from error
        if keys[-1] in keys[:-1]:  # One person would count twice for the threshold.
            raise ValueError(f"signers.{name} has the key of another signer")
        if not (signer.components or signer.signs_pins):
            raise ValueError(f"signers.{name} may sign nothing: add components or signs_pins")
    count = sum(signer.signs_pins for signer in pins.signers.values())
    if pins.threshold > max(1, count):
        raise ValueError(f"threshold is {pins.threshold}, but {count} signers have signs_pins")
    return pins


def read_succession(document: bytes) -> tuple[Envelope, Pins]:
    """Parses a succession. Its signatures are not verified. Raises `ValueError`."""
    envelope = read_envelope(document)
    if envelope.payload_type != SUCCESSION_TYPE:
        raise ValueError("it is no succession of pins")
    return envelope, read_pins(envelope.payload)


def follow(pins: Pins, documents: Iterable[bytes]) -> tuple[Pins, list[bytes]]:
    """Returns the last generation that some successions lead to, and those on the way. The others are ignored.

    Of two valid successions of one generation, the first counts.
    """
    readable, followed = [], []
    for document in documents:
        with contextlib.suppress(ValueError):
            readable.append((document, *read_succession(document)))
    for document, envelope, successor in sorted(readable, key=lambda each: each[2].generation):
        if pins.precedes(successor) and len(pins.signers_of(envelope)) >= pins.threshold:
            pins = successor
            followed.append(document)
    return pins, followed
