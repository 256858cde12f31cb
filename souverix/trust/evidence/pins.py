"""The release signers that a node's owner has pinned, and the rotations that update them.

Pins are a TOML document. A rotation is a DSSE envelope containing the next generation of pins. As with a TUF root, it
must be signed by a threshold of the previous generation's signers. Verification does not depend on the clock.
"""

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from souverix.inputs.toml import parse_toml
from souverix.settings.declaration import Rule, at_least, from_table, max_entries
from souverix.trust.evidence.envelopes import MAX_SIGNATURES, Envelope, is_envelope_signed_by, read_envelope
from souverix.trust.evidence.keys import SUPPORTED_KEYS, PublicKey, is_supported

ROTATION_TYPE: Final = "application/vnd.souverix.pins+toml"

#: Leaves space in an envelope for base64 encoding and the signatures.
MAX_PINS_BYTES: Final = 16 * 1024

#: Maximum number of rotations that a node receives and processes. At 32 KiB each, they fit in half a frame.
MAX_ROTATIONS: Final = 16

#: A wildcard that matches every component.
ALL: Final = "*"

_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_Name = Annotated[str, Rule("1 to 63 letters, digits, '.', '_' or '-'", re.compile(_NAME).fullmatch)]
_Components = tuple[Annotated[str, Rule("a component name or *", re.compile(rf"\*|{_NAME}").fullmatch)], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedSigner:
    """A signer's key and its signing permissions."""

    #: The PEM-encoded public key.
    public_key: str
    #: The components whose releases this key may sign.
    components: _Components = ()
    #: Whether this key may sign the next generation of pins.
    signs_pins: bool = False

    @property
    def key(self) -> PublicKey:
        """The parsed public key. Raises `ValueError`."""
        try:
            key = load_pem_public_key(self.public_key.encode())
        except (ValueError, UnsupportedAlgorithm) as error:
            raise ValueError("not a valid PEM public key") from error
        if self.public_key.count("-----BEGIN") > 1:
            raise ValueError("contains multiple keys; add a separate signer for each key")
        if not is_supported(key):
            raise ValueError(SUPPORTED_KEYS)
        return key


@dataclass(frozen=True, slots=True, kw_only=True)
class Pins:
    """One generation of pins."""

    #: Constant across generations. Prevents a rotation from being applied to other pins with the same signers.
    name: _Name
    signers: Annotated[dict[_Name, PinnedSigner], max_entries(32)] = field(default_factory=dict)
    generation: Annotated[int, at_least(1, 1_000_000)] = 1
    #: How many signers with `signs_pins` must sign the next generation.
    threshold: Annotated[int, at_least(1, MAX_SIGNATURES)] = 1
    #: The components that require a release statement, rather than just a signed digest.
    require_statement: _Components = ()
    #: Overrides the hardware model reported by the firmware. Takes effect only in the node's local pins file.
    hardware_model: str = ""

    def get_signing_keys(self, component: str) -> dict[str, PublicKey]:
        """Returns the keys that may sign a component's releases, by signer name."""
        signers = self.signers.items()
        return {name: signer.key for name, signer in signers if {component, ALL} & {*signer.components}}

    def requires_statement(self, component: str) -> bool:
        """Returns whether a component's releases require a release statement."""
        return bool({component, ALL} & {*self.require_statement})

    def covers(self, component: str) -> bool:
        """Returns whether these pins require verification of a component's releases."""
        return bool(self.get_signing_keys(component)) or self.requires_statement(component)

    def find_valid_signers(self, rotation: Envelope) -> list[str]:
        """Returns the names of the authorized signers that have validly signed an update to the pinned signers."""
        signers = self.signers.items()
        return [name for name, signer in signers if signer.signs_pins and is_envelope_signed_by(rotation, signer.key)]

    def precedes(self, other: Pins) -> bool:
        """Returns whether `other` has the same name and the next generation number."""
        return (other.name, other.generation) == (self.name, self.generation + 1)


def read_pins(text: bytes) -> Pins:
    """Parses a TOML file of pinned release signers and validates their keys. Raises `ValueError`."""
    if len(text) > MAX_PINS_BYTES:
        raise ValueError(f"the list of pinned signers exceeds the size limit of {MAX_PINS_BYTES} bytes")
    pins = from_table(Pins, parse_toml(text))
    if not pins.signers:
        raise ValueError("at least one signer is required")
    keys: list[PublicKey] = []
    for name, signer in pins.signers.items():
        try:
            keys.append(signer.key)
        except ValueError as error:
            raise ValueError(f"signers.{name}.public_key: {error}") from error
        if keys[-1] in keys[:-1]:  # A duplicate key would count twice towards the threshold.
            raise ValueError(f"signers.{name} has the same key as another signer")
        if not (signer.components or signer.signs_pins):
            raise ValueError(f"signers.{name} has no signing permissions: set components or signs_pins")
    pin_signer_count = sum(signer.signs_pins for signer in pins.signers.values())
    if pins.threshold > max(1, pin_signer_count):
        raise ValueError(
            f"threshold is {pins.threshold}, but the number of signers with signs_pins is {pin_signer_count}"
        )
    return pins


def read_rotation(document: bytes) -> tuple[Envelope, Pins]:
    """Parses a signed update to the pinned signers, without verifying its signatures. Raises `ValueError`."""
    envelope = read_envelope(document)
    if envelope.payload_type != ROTATION_TYPE:
        raise ValueError("the envelope is not a signer pin update")
    return envelope, read_pins(envelope.payload)


def apply_rotations(pins: Pins, documents: Iterable[bytes]) -> tuple[Pins, list[bytes]]:
    """Applies all valid signer updates in generation order. Returns the resulting pins and the documents applied.

    Invalid documents are ignored. If a generation has two valid updates, the first one takes precedence.
    """
    candidates, applied_documents = [], []
    for document in documents:
        with contextlib.suppress(ValueError):
            candidates.append((document, *read_rotation(document)))
    for document, envelope, successor in sorted(candidates, key=lambda candidate: candidate[2].generation):
        if pins.precedes(successor) and len(pins.find_valid_signers(envelope)) >= pins.threshold:
            pins = successor
            applied_documents.append(document)
    return pins, applied_documents
