"""The TPM operations that a node uses. They persist nothing in the TPM and require no password."""

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from cryptography.hazmat.primitives.asymmetric import ec

from souverix.tasks import is_on_event_loop
from souverix.tpm.connection import PASSWORD, Capability, Command, Connection, encode_create_parameters, open_connection
from souverix.tpm.errors import OtherTpmError, TpmClearedError, TpmCommandError, TpmUnavailableError
from souverix.tpm.structures import (
    HASH_IDS,
    NULL,
    KeyKind,
    Public,
    Reader,
    Selection,
    SignedAttest,
    der_signature,
    pack_ecc_point,
    pack_pcr_selection,
    pack_tpm2b,
    pack_uint16,
)
from souverix.tpm.templates import ENDORSEMENT_HIERARCHY, ENDORSEMENT_PROFILES, PARENT, EndorsementProfile, key_template

DEFAULT_PATH = Path("/dev/tpmrm0")
# P-256 operations take about a second, but may have to wait for other processes.
TIMEOUT_S = 30.0
# Deriving an RSA endorsement key requires a slow prime search, for which Linux allows 300 s.
_ENDORSEMENT_TIMEOUT_FACTOR = 10
# An agent makes only a few concurrent TPM calls, so a longer queue means that the TPM is stuck.
MAX_WAITING_CALLS = 32
# Enough for the parent key, three node keys and three endorsement keys, plus replacement keys.
_MAX_CONTEXTS = 16
_NO_HANDLE = 0x40000007
_NO_TICKET = pack_uint16(0x8024) + _NO_HANDLE.to_bytes(4) + pack_tpm2b(b"")
_POLICY_SESSION = b"\1"
_NV_BUFFER_MAX = 0x12C
_NV_WRITTEN = 1 << 29
# The NV indices for intermediate CA certificates (TCG EK Credential Profile, section 2.2.1.5.2).
_CHAIN_INDICES = range(0x01C00100, 0x01C00200)
# An index typically holds up to 2 KiB. The limits keep an enrollment request within the message size limit.
_MAX_CHAIN_INDICES, _MAX_CHAIN_BYTES = 16, 16 * 1024
_INTEGRITY_ERROR_CODE = 0x09F
# TPM_RC_ASYMMETRIC, HASH, VALUE, KEY_SIZE, TYPE, SIZE, SYMMETRIC and CURVE, which indicate an unsupported algorithm.
_UNSUPPORTED_ERROR_CODES = (0x081, 0x083, 0x084, 0x087, 0x08A, 0x095, 0x096, 0x0A6)


class EndorsementKey(NamedTuple):
    """A key that identifies a TPM.

    `certificate` is the manufacturer's DER certificate, if any. `type` is the profile name, such as "rsa2048".
    """

    public: Public
    certificate: bytes
    type: str


class WrappedKey(NamedTuple):
    """A key that is stored outside the TPM. Only the TPM's parent key `parent_name` can decrypt `private`."""

    public: Public
    private: bytes
    parent_name: bytes


class Tpm:
    """A TPM 2.0 device, which is kept open only for the duration of each operation.

    Operations block and raise TpmError. On an event loop thread they raise RuntimeError, so wrap them in `run`.
    """

    def __init__(self, path: Path | str, timeout_s: float = TIMEOUT_S) -> None:
        self.path = Path(path).absolute()
        self._timeout_s = timeout_s
        self._device_lock = threading.Lock()
        self._contexts: dict[bytes, bytes] = {}
        self._calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._calls_lock = threading.Lock()

    def submit[T](self, function: Callable[[], T]) -> Future[T]:
        """Runs a function on the TPM's worker thread. If the queue is full, the future gets TpmUnavailableError."""
        future: Future[T] = Future()
        with self._calls_lock:
            if len(self._calls) >= MAX_WAITING_CALLS:
                future.set_exception(self._busy_error())
                return future
            if not self._calls:
                # A daemon thread, so that an unresponsive TPM does not block process exit.
                threading.Thread(target=self._process_calls, name="tpm", daemon=True).start()
            self._calls.append((future, function))
        return future

    async def run[T](self, function: Callable[[], T]) -> T:
        """Runs a function on the TPM's worker thread and awaits the result."""
        return await asyncio.wrap_future(self.submit(function))

    def endorsement_keys(self) -> list[EndorsementKey]:
        """Returns the endorsement keys that have a certificate, or all supported ones if none has a certificate.

        Raises TpmUnavailableError if the TPM supports none of the key types.
        """
        keys = []
        with self._connect(_ENDORSEMENT_TIMEOUT_FACTOR) as connection:
            certificates = {
                name: _read_certificate(connection, profile.certificate_index)
                for name, profile in ENDORSEMENT_PROFILES.items()
            }
            for name in [name for name, certificate in certificates.items() if certificate] or certificates:
                try:
                    handle = self._load_endorsement_key(connection, ENDORSEMENT_PROFILES[name])
                except TpmCommandError as error:
                    if error.code in _UNSUPPORTED_ERROR_CODES:
                        continue
                    raise
                keys.append(EndorsementKey(Public.parse(connection.read_public(handle)), certificates[name], name))
                connection.unload(handle)
        if not keys:
            raise TpmUnavailableError(f"the TPM at {self.path} has no RSA 2048, P-256 or P-384 endorsement key")
        return keys

    def read_intermediate_certificates(self) -> bytes:
        """Returns the concatenated DER certificates of the CAs that the manufacturer stored in the TPM, if any.

        A certificate can span NV indices. Unreadable indices are skipped, because enrollment may not need them.
        """
        data = b""
        with self._connect() as connection:
            for index in connection.list_handles(_CHAIN_INDICES.start, _MAX_CHAIN_INDICES):
                if index in _CHAIN_INDICES:
                    with suppress(TpmCommandError):
                        data += _read_nv_index(connection, index)
        return data[:_MAX_CHAIN_BYTES]

    def create(self, kind: KeyKind) -> WrappedKey:
        """Creates a P-256 key for attestation, signing or decryption."""
        with self._connect() as connection:
            parent = self._load_primary(connection, PARENT)
            response = connection.call(
                Command.CREATE, [parent], encode_create_parameters(key_template(kind)), [PASSWORD]
            )
            private_area, public_area = response.read_tpm2b(), Public.parse(response.read_tpm2b())
            return WrappedKey(public_area, private_area, Public.parse(connection.read_public(parent)).name)

    def check(self, key: WrappedKey) -> None:
        """Loads a key to check that it is still usable."""
        with self._connect() as connection:
            self._load_key(connection, key)

    def sign(self, key: WrappedKey, digest: bytes) -> bytes:
        """Signs a SHA-256 digest with ECDSA, and returns the DER signature."""
        with self._connect() as connection:
            parameters = pack_tpm2b(digest) + pack_uint16(NULL) + _NO_TICKET
            response = connection.call(Command.SIGN, [self._load_key(connection, key)], parameters, [PASSWORD])
            return der_signature(response.read_remaining())

    def ecdh(self, key: WrappedKey, peer: ec.EllipticCurvePublicKey) -> bytes:
        """Computes a 32-byte ECDH shared secret. The secret crosses the bus from the TPM to the CPU in plaintext."""
        with self._connect() as connection:
            point = pack_tpm2b(pack_ecc_point(peer))
            response = connection.call(Command.ECDH_ZGEN, [self._load_key(connection, key)], point, [PASSWORD])
            return Reader(response.read_tpm2b()).read_tpm2b().rjust(32, b"\0")

    def certify(self, key: WrappedKey, attestation_key: WrappedKey, nonce: bytes) -> SignedAttest:
        """Certifies that `key` is in the same TPM as the attestation key. `nonce` is at most 32 bytes."""
        with self._connect() as connection:
            handles = [self._load_key(connection, key), self._load_key(connection, attestation_key)]
            response = connection.call(Command.CERTIFY, handles, pack_tpm2b(nonce) + pack_uint16(NULL), [PASSWORD] * 2)
            return SignedAttest(response.read_tpm2b(), response.read_remaining())

    def activate(
        self, endorsement_key: EndorsementKey, attestation_key: WrappedKey, blob: bytes, encrypted_seed: bytes
    ) -> bytes:
        """Decrypts and returns a secret that was encrypted with `make_credential`.

        Args:
            endorsement_key: The key that the credential was encrypted to.
            attestation_key: The key whose name the credential is bound to.
            blob: The contents of the credential's TPM2B_ID_OBJECT.
            encrypted_seed: The contents of the credential's TPM2B_ENCRYPTED_SECRET.
        """
        profile = ENDORSEMENT_PROFILES[endorsement_key.type]
        with self._connect(_ENDORSEMENT_TIMEOUT_FACTOR) as connection:
            handles = [self._load_key(connection, attestation_key), self._load_endorsement_key(connection, profile)]
            sessions = [PASSWORD, _start_policy_session(connection, endorsement_key.public.hash_name, profile)]
            parameters = pack_tpm2b(blob) + pack_tpm2b(encrypted_seed)
            return connection.call(Command.ACTIVATE_CREDENTIAL, handles, parameters, sessions).read_tpm2b()

    def quote(self, attestation_key: WrappedKey, selection: Selection, nonce: bytes) -> SignedAttest:
        """Returns a signed quote of the selected PCRs. `nonce` is at most 32 bytes."""
        with self._connect() as connection:
            parameters = pack_tpm2b(nonce) + pack_uint16(NULL) + pack_pcr_selection(selection)
            handle = self._load_key(connection, attestation_key)
            response = connection.call(Command.QUOTE, [handle], parameters, [PASSWORD])
            return SignedAttest(response.read_tpm2b(), response.read_remaining())

    def get_active_banks(self) -> list[str]:
        """Returns the names of the active PCR banks, such as "sha256"."""
        with self._connect() as connection:
            banks = connection.get_capability(Capability.PCRS, 0, 1).read_pcr_selection()
        return [bank for bank, pcrs in banks.items() if pcrs]

    def read_pcrs(self, selection: Selection) -> dict[str, dict[int, bytes]]:
        """Reads PCR values, keyed by bank and index. An inactive bank has no values."""
        values: dict[str, dict[int, bytes]] = {bank: {} for bank in selection}
        with self._connect() as connection:
            for bank, pcrs in selection.items():
                remaining_pcrs = set(pcrs)
                while remaining_pcrs:  # Each response contains at most eight values.
                    response = connection.call(Command.PCR_READ, (), pack_pcr_selection({bank: remaining_pcrs}))
                    _, returned_pcrs, _ = (
                        response.read_uint(4),
                        response.read_pcr_selection().get(bank, ()),
                        response.read_uint(4),
                    )
                    if remaining_pcrs.isdisjoint(returned_pcrs):
                        break
                    values[bank] |= {pcr: response.read_tpm2b() for pcr in returned_pcrs}
                    remaining_pcrs -= set(returned_pcrs)
        return values

    def _process_calls(self) -> None:
        has_more = True
        while has_more:
            with self._calls_lock:
                future, function = self._calls[0]
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:  # noqa: BLE001 the future hands it to the caller
                    future.set_exception(error)
            with self._calls_lock:
                self._calls.popleft()
                has_more = bool(self._calls)

    def _busy_error(self) -> TpmUnavailableError:
        return TpmUnavailableError(f"the TPM at {self.path} is still busy with earlier commands")

    @contextmanager
    def _connect(self, timeout_factor: int = 1) -> Iterator[Connection]:
        if is_on_event_loop():
            raise RuntimeError("TPM operations must not block the event loop: use Tpm.run")
        timeout_s = self._timeout_s * timeout_factor
        if not self._device_lock.acquire(timeout=timeout_s):
            raise self._busy_error()
        try:
            with open_connection(self.path, timeout_s) as connection:
                yield connection
        finally:
            self._device_lock.release()

    def _load_cached(self, connection: Connection, source: bytes, load: Callable[[], int]) -> int:
        """Loads a key from its saved context if possible, which avoids deriving the primary key again."""
        if context := self._contexts.get(source):
            with suppress(TpmCommandError):  # A TPM reset or clear invalidates saved contexts.
                return connection.load(Command.CONTEXT_LOAD, (), context)
        handle = load()
        if len(self._contexts) >= _MAX_CONTEXTS:
            self._contexts.clear()
        self._contexts[source] = connection.call(Command.CONTEXT_SAVE, [handle]).read_remaining()
        return handle

    def _load_primary(self, connection: Connection, template: bytes) -> int:
        return self._load_cached(connection, template, lambda: connection.create_primary(template))

    def _load_endorsement_key(self, connection: Connection, profile: EndorsementProfile) -> int:
        is_persisted = connection.list_handles(profile.handle, 1) == [profile.handle]
        # The owner can persist any key at this handle, so compare its type, hash, attributes and policy.
        if is_persisted and connection.read_public(profile.handle)[:42] == profile.template[:42]:
            return profile.handle
        return self._load_primary(connection, profile.template)

    def _load_key(self, connection: Connection, key: WrappedKey) -> int:
        return self._load_cached(connection, key.private, lambda: self._unwrap(connection, key))

    def _unwrap(self, connection: Connection, key: WrappedKey) -> int:
        parent = self._load_primary(connection, PARENT)
        if Public.parse(connection.read_public(parent)).name != key.parent_name:
            raise OtherTpmError(
                f"the node's keys were not created by the TPM at {self.path}; the TPM was replaced or "
                "the disk was cloned"
            )
        try:
            handle = connection.load(
                Command.LOAD, [parent], pack_tpm2b(key.private) + pack_tpm2b(key.public.data), [PASSWORD]
            )
        except TpmCommandError as error:
            if error.code != _INTEGRITY_ERROR_CODE:
                raise
            raise TpmClearedError(
                f"the TPM at {self.path} was cleared, so the node's keys are permanently lost"
            ) from error
        connection.unload(parent)
        return handle


@lru_cache(maxsize=16)
def get_shared_tpm(path: Path) -> Tpm:
    """Returns the process-wide `Tpm` for a path, so that all of its keys share one worker thread."""
    return Tpm(path)


def _start_policy_session(connection: Connection, hash_name: str, profile: EndorsementProfile) -> int:
    """Starts a policy session that authorizes use of the endorsement key.

    The P-384 key would also accept an empty password, but then each power failure would count towards a lockout.
    """
    parameters = pack_tpm2b(os.urandom(16)) + pack_tpm2b(b"") + _POLICY_SESSION + pack_uint16(NULL, HASH_IDS[hash_name])
    session = connection.load(Command.START_AUTH_SESSION, [_NO_HANDLE] * 2, parameters)
    no_limits = pack_tpm2b(b"") * 3 + bytes(4)
    connection.call(Command.POLICY_SECRET, [ENDORSEMENT_HIERARCHY, session], no_limits, [PASSWORD])
    if profile.branches:
        branches = len(profile.branches).to_bytes(4) + b"".join(map(pack_tpm2b, profile.branches))
        connection.call(Command.POLICY_OR, [session], branches)
    return session


def _read_certificate(connection: Connection, index: int) -> bytes:
    """Reads the certificate at an NV index and strips any manufacturer padding. Returns b"" if there is none."""
    if connection.list_handles(index, 1) != [index]:
        return b""
    data = _read_nv_index(connection, index)
    # A certificate is always a DER sequence with a two-byte length.
    return data[: 4 + int.from_bytes(data[2:4])] if data.startswith(b"\x30\x82") else b""


def _read_nv_index(connection: Connection, index: int) -> bytes:
    """Returns the contents of an existing NV index, or b"" if it was never written."""
    public = Reader(connection.call(Command.NV_READ_PUBLIC, [index]).read_tpm2b())
    _, attributes, _, size_bytes = public.read_bytes(6), public.read_uint(4), public.read_tpm2b(), public.read_uint(2)
    if not attributes & _NV_WRITTEN:
        return b""
    limit_response = connection.get_capability(Capability.PROPERTIES, _NV_BUFFER_MAX, 1)
    # Early TPMs do not report their NV buffer size.
    has_limit = limit_response.read_uint(4) and limit_response.read_uint(4) == _NV_BUFFER_MAX
    chunk_bytes = (has_limit and limit_response.read_uint(4)) or 512
    data = b""
    for offset in range(0, size_bytes, chunk_bytes):
        read_parameters = pack_uint16(min(chunk_bytes, size_bytes - offset), offset)
        data += connection.call(Command.NV_READ, [index, index], read_parameters, [PASSWORD]).read_tpm2b()
    return data
