"""Release signers and their pins."""

import base64
import json
from collections.abc import Sequence
from pathlib import Path

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

from souverix.trust.evidence.envelopes import read_envelope
from souverix.trust.evidence.pins import ROTATION_TYPE
from souverix.trust.evidence.release_statements import ReleaseStatement, sign_envelope, sign_release
from souverix.trust.keys import new_tls_key, to_pem


class Signer:
    """A user or build system with a P-256 signing key."""

    def __init__(self, name: str) -> None:
        self.name, self.key = name, new_tls_key()
        encoding, form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        self.public_pem = self.key.public_key().public_bytes(encoding, form).decode()

    def key_file(self, directory: Path) -> str:
        """Writes the private key, and returns the path."""
        file = directory / f"{self.name}.pem"
        file.write_bytes(to_pem(self.key))
        return str(file)

    def pinned(self, *components: str, signs_pins: bool = False) -> str:
        """Returns the signer's section of a pins file."""
        return pin_section(self.name, self.public_pem, *components, signs_pins=signs_pins)

    def statement(
        self, digest: str, version: str, counter: int, component: str = "app", rollback_from: int = 0
    ) -> bytes:
        """Returns a statement about a release."""
        stated = ReleaseStatement(component=component, version=version, counter=counter, rollback_from=rollback_from)
        return sign_release(stated, digest, self.key)

    def raw_signature(self, digest: str) -> bytes:
        """Returns the signature that `openssl dgst -sha256 -sign` produces for a file with this digest."""
        hashed = bytes.fromhex(digest.removeprefix("sha256:"))
        return self.key.sign(hashed, ec.ECDSA(Prehashed(hashes.SHA256())))

    def signature(self, digest: str) -> bytes:
        """Returns the signature in the form that a node receives."""
        encoded = base64.b64encode(self.raw_signature(digest)).decode()
        return json.dumps({"messageSignature": {"signature": encoded}}).encode()


def pin_section(name: str, public_pem: str, *components: str, signs_pins: bool = False) -> str:
    """Returns a key's section of a pins file."""
    return (
        f"[signers.{name}]\ncomponents = {json.dumps(components)}\nsigns_pins = {json.dumps(signs_pins)}\n"
        f'public_key = """{public_pem}"""\n'
    )


def pins_text(*sections: str, name: str = "plant", **settings: object) -> str:
    """Returns the content of a pins file."""
    lines = (f"{key} = {json.dumps(value)}\n" for key, value in {"name": name, **settings}.items())
    return "".join((*lines, *sections))


def rotation(text: str, signers: Sequence[Signer]) -> bytes:
    """Returns pins signed by the given signers."""
    document = b""
    for signer in signers:
        others = read_envelope(document).signatures if document else ()
        document = sign_envelope(ROTATION_TYPE, text.encode(), signer.key, others)
    return document
