"""Simulated TPMs that run as swtpm processes, and a manufacturer that certifies their endorsement keys."""

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime
from enum import IntEnum
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from souverix.tpm.connection import PASSWORD, open_connection
from souverix.tpm.device import Tpm
from souverix.tpm.errors import TpmUnavailableError
from souverix.tpm.structures import HASH_IDS, Public, pack_pcr_selection, pack_tpm2b, pack_uint16
from souverix.tpm.templates import ENDORSEMENT_PROFILES
from tools.lab.waiting import DEADLINE_S, wait_until

_OWNER, _PLATFORM = 0x40000001, 0x4000000C
# The platform creates and writes the index, anyone may read it, and it is exempt from dictionary attack lockout.
_CERTIFICATE_ATTRIBUTES = 0x42070001
_KEY_USAGES = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)


class _Command(IntEnum):
    EVICT_CONTROL = 0x120
    CLEAR = 0x126
    NV_DEFINE_SPACE = 0x12A
    PCR_ALLOCATE = 0x12B
    NV_WRITE = 0x137
    PCR_EXTEND = 0x182


def is_installed() -> bool:
    """Whether this machine has swtpm."""
    return shutil.which("swtpm") is not None


class Manufacturer:
    """A TPM manufacturer. Its certificates follow the TCG EK Credential Profile."""

    def __init__(self, name: str = "Example TPM manufacturer") -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        public = self._key.public_key()
        self.root = (
            self._builder(public, "key_cert_sign")
            .subject_name(self._name)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        self.root_pem = self.root.public_bytes(Encoding.PEM)

    def certify(self, key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey) -> bytes:
        """The certificate of an endorsement key, in DER."""
        model = x509.Name.from_rfc4514_string("2.23.133.2.3=id:00000001,2.23.133.2.2=swtpm,2.23.133.2.1=id:00001014")
        usage = "key_encipherment" if isinstance(key, rsa.RSAPublicKey) else "key_agreement"
        return (
            self._builder(key, usage)
            .subject_name(x509.Name([]))
            .add_extension(x509.SubjectAlternativeName([x509.DirectoryName(model)]), critical=True)
            .add_extension(x509.ExtendedKeyUsage([x509.ObjectIdentifier("2.23.133.8.1")]), critical=False)
            .sign(self._key, hashes.SHA256())
            .public_bytes(Encoding.DER)
        )

    def _builder(self, key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey, usage: str) -> x509.CertificateBuilder:
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder()
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
            .add_extension(x509.BasicConstraints(usage == "key_cert_sign", None), critical=True)
            .add_extension(x509.KeyUsage(**{name: name == usage for name in _KEY_USAGES}), critical=True)
            .add_extension(issuer, critical=False)
        )


class Swtpm:
    """A running TPM at the socket `path`, until `close` or the end of a `with`. Its methods work on any thread.

    `fingerprints` and `certificates` (DER) are in the order of the endorsement keys. With `state`, the TPM starts from
    a copy of that swtpm state directory, and is not provisioned.
    """

    def __init__(
        self,
        manufacturer: Manufacturer | None = None,
        endorsement_keys: Sequence[str] = ("p256",),
        banks: Sequence[str] = (),
        state: Path | None = None,
    ) -> None:
        # A separate directory, because a socket path is limited to 107 bytes.
        self._directory = Path(tempfile.mkdtemp(prefix="swtpm-"))
        self._state = self._directory / "state"
        self._process: subprocess.Popen[bytes] | None = None
        self.path = self._directory / "tpm"
        self.tpm = Tpm(self.path)
        self.manufacturer = manufacturer or Manufacturer()
        self.fingerprints: list[str] = []
        self.certificates: list[bytes] = []
        try:
            if state:
                shutil.copytree(state, self._state)
                self.start()
            else:
                self._manufacture(endorsement_keys, banks)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        """Returns the TPM."""
        return self

    def __exit__(self, *_: object) -> None:
        """Closes the TPM."""
        self.close()

    def start(self) -> None:
        """Powers the TPM on, which resets the PCRs, and waits until it responds."""
        command = [
            *("swtpm", "socket", "--tpm2", "--tpmstate", f"dir={self._state}"),
            *("--server", f"type=unixio,path={self.path}"),
            *("--ctrl", f"type=unixio,path={self.path}.ctrl"),
            *("--flags", "not-need-init,startup-clear"),
        ]
        self._process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_until(self._is_responding, "swtpm answers")

    def stop(self) -> None:
        """Powers the TPM off."""
        if self._process:
            self._process.kill()
            self._process.wait()

    def close(self) -> None:
        """Stops the TPM, and deletes its state."""
        self.stop()
        shutil.rmtree(self._directory, ignore_errors=True)

    def power_cut(self) -> None:
        """Power-cycles the TPM without an orderly shutdown."""
        self.stop()
        self.start()

    def clear(self) -> None:
        """Clears the TPM, as the firmware setup does."""
        self._call(_Command.CLEAR, [_PLATFORM])

    def replace(self, endorsement_keys: Sequence[str] = ("p256",)) -> None:
        """Puts a new TPM of the same manufacturer at the same path."""
        self.stop()
        shutil.rmtree(self._state)
        # Clients must not find the new TPM before it has its certificates.
        with Swtpm(self.manufacturer, endorsement_keys) as new:
            shutil.copytree(new._state, self._state)
            self.fingerprints, self.certificates = new.fingerprints, new.certificates
        self.start()

    def clone(self) -> Swtpm:
        """Starts a copy of the TPM, as cloning a virtual machine would. The caller must close it."""
        with open_connection(self.path, DEADLINE_S):  # blocks concurrent state changes
            clone = Swtpm(self.manufacturer, state=self._state)
        clone.fingerprints, clone.certificates = self.fingerprints, self.certificates
        return clone

    def extend(self, pcr: int, digest: bytes, bank: str = "sha256") -> None:
        """Extends a PCR, as firmware does for each event."""
        self._call(_Command.PCR_EXTEND, [pcr], (1).to_bytes(4) + pack_uint16(HASH_IDS[bank]) + digest)

    def store(self, index: int, data: bytes) -> None:
        """Writes a new NV index, as a manufacturer does with a certificate."""
        public = index.to_bytes(4) + pack_uint16(HASH_IDS["sha256"]) + _CERTIFICATE_ATTRIBUTES.to_bytes(4)
        self._call(
            _Command.NV_DEFINE_SPACE, [_PLATFORM], pack_tpm2b(b"") + pack_tpm2b(public + pack_uint16(0, len(data)))
        )
        for offset in range(0, len(data), 1024):
            self._call(
                _Command.NV_WRITE, [_PLATFORM, index], pack_tpm2b(data[offset : offset + 1024]) + pack_uint16(offset)
            )

    def _manufacture(self, endorsement_keys: Sequence[str], banks: Sequence[str]) -> None:
        self._state.mkdir()
        self.start()
        for name in endorsement_keys:
            profile = ENDORSEMENT_PROFILES[name]
            with open_connection(self.path, DEADLINE_S) as connection:
                handle = connection.create_primary(profile.template)
                public = Public.parse(connection.read_public(handle))
                connection.call(_Command.EVICT_CONTROL, [_OWNER, handle], profile.handle.to_bytes(4), [PASSWORD])
            self.fingerprints.append(public.fingerprint)
            self.certificates.append(self.manufacturer.certify(public.key))
            self.store(profile.certificate_index, self.certificates[-1])
        if banks:
            selection = {bank: range(24 if bank in banks else 0) for bank in HASH_IDS}
            self._call(_Command.PCR_ALLOCATE, [_PLATFORM], pack_pcr_selection(selection))
            self.power_cut()

    def _call(self, command: _Command, handles: Sequence[int], parameters: bytes = b"") -> None:
        with open_connection(self.path, DEADLINE_S) as connection:
            connection.call(command, handles, parameters, [PASSWORD])

    def _is_responding(self) -> bool:
        try:
            with open_connection(self.path, DEADLINE_S):
                return True
        except TpmUnavailableError:
            return False
