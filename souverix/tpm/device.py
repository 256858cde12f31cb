"""What a node asks of its TPM. It stores nothing there, and needs no password."""

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from cryptography.hazmat.primitives.asymmetric import ec

from souverix.tasks import is_on_event_loop
from souverix.tpm.connection import PASSWORD, Capability, Command, Connection, connected, creation
from souverix.tpm.errors import OtherTpmError, TpmClearedError, TpmRefusedError, TpmUnavailableError
from souverix.tpm.structures import (
    HASH_IDS,
    NULL,
    KeyKind,
    Public,
    Reader,
    Selection,
    Signed,
    der_signature,
    packed_point,
    packed_selection,
    sized,
    words,
)
from souverix.tpm.templates import (
    ENDORSEMENT_HIERARCHY,
    ENDORSEMENT_PROFILES,
    PARENT,
    EndorsementProfile,
    key_template,
)

T = TypeVar("T")

DEFAULT_PATH = Path("/dev/tpmrm0")
# Operations with P-256 keys take a second or so, but may wait for those of other programs.
TIMEOUT_S = 30.0
# Deriving an RSA endorsement key is a search for primes. Linux allows it 300 s.
_ENDORSEMENT_TIMEOUT_FACTOR = 10
# An agent has a handful of users of its TPM. More calls wait only if the TPM is stuck.
MAX_WAITING_CALLS = 32
# The parent, a node's three keys and three endorsement keys, with room for new keys.
_MAX_CONTEXTS = 16
_NO_HANDLE = 0x40000007
_NO_TICKET = words(0x8024) + _NO_HANDLE.to_bytes(4) + sized(b"")
_POLICY_SESSION = b"\1"
_NV_BUFFER_MAX = 0x12C
_NV_WRITTEN = 1 << 29
_INTEGRITY = 0x09F
# TPM_RC_ASYMMETRIC, HASH, VALUE, KEY_SIZE, TYPE, SIZE, SYMMETRIC and CURVE: the TPM lacks an algorithm.
_UNSUPPORTED = (0x081, 0x083, 0x084, 0x087, 0x08A, 0x095, 0x096, 0x0A6)


class EndorsementKey(NamedTuple):
    """A key by which a TPM is known. `certificate` is the manufacturer's, in DER, or empty. `type` is such as "rsa2048"."""

    public: Public
    certificate: bytes
    type: str


class WrappedKey(NamedTuple):
    """A key outside its TPM. Only the key named `parent_name`, inside the TPM, can decrypt `private`."""

    public: Public
    private: bytes
    parent_name: bytes


class Tpm:
    """A TPM 2.0. It is opened for each operation, and for no longer.

    Operations block, and raise TpmError. On the thread of an event loop they raise RuntimeError: use `run`.
    """

    def __init__(self, path: Path | str, timeout_s: float = TIMEOUT_S) -> None:
        self.path = Path(path).absolute()
        self._timeout_s = timeout_s
        self._turn = threading.Lock()
        self._contexts: dict[bytes, bytes] = {}
        self._calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._calls_lock = threading.Lock()

    def submit(self, function: Callable[[], T]) -> Future[T]:
        """Calls the function on the TPM's one thread. The future fails with TpmUnavailableError if too many wait."""
        future: Future[T] = Future()
        with self._calls_lock:
            if len(self._calls) >= MAX_WAITING_CALLS:
                future.set_exception(self._busy())
                return future
            if not self._calls:
                # A daemon, so that a silent TPM does not delay the end of the process.
                threading.Thread(target=self._work, name="tpm", daemon=True).start()
            self._calls.append((future, function))
        return future

    async def run(self, function: Callable[[], T]) -> T:
        """Awaits `submit`."""
        return await asyncio.wrap_future(self.submit(function))

    def endorsement_keys(self) -> list[EndorsementKey]:
        """The keys that have a certificate in the TPM. If none has one, all that the TPM can derive.

        Raises TpmUnavailableError if there is none.
        """
        keys = []
        with self._connected(_ENDORSEMENT_TIMEOUT_FACTOR) as connection:
            certificates = {
                name: _certificate(connection, profile.certificate_index)
                for name, profile in ENDORSEMENT_PROFILES.items()
            }
            for name in [name for name, found in certificates.items() if found] or certificates:
                try:
                    handle = self._endorsement_key(connection, ENDORSEMENT_PROFILES[name])
                except TpmRefusedError as error:
                    if error.code in _UNSUPPORTED:
                        continue
                    raise
                keys.append(
                    EndorsementKey(
                        Public.parse(connection.public(handle)), certificates[name], name
                    )
                )
                connection.unload(handle)
        if not keys:
            raise TpmUnavailableError(
                f"the TPM at {self.path} has no endorsement key of RSA 2048, P-256 or P-384"
            )
        return keys

    def create(self, kind: KeyKind) -> WrappedKey:
        """Makes a P-256 key for attestation, signing or decryption."""
        with self._connected() as connection:
            parent = self._primary(connection, PARENT)
            results = connection.call(
                Command.CREATE, [parent], creation(key_template(kind)), [PASSWORD]
            )
            private, public = results.sized(), Public.parse(results.sized())
            return WrappedKey(public, private, Public.parse(connection.public(parent)).name)

    def check(self, key: WrappedKey) -> None:
        """Loads the key, to see whether it still works."""
        with self._connected() as connection:
            self._key(connection, key)

    def sign(self, key: WrappedKey, digest: bytes) -> bytes:
        """The ECDSA signature of a SHA-256 digest, in DER."""
        with self._connected() as connection:
            parameters = sized(digest) + words(NULL) + _NO_TICKET
            results = connection.call(
                Command.SIGN, [self._key(connection, key)], parameters, [PASSWORD]
            )
            return der_signature(results.rest())

    def ecdh(self, key: WrappedKey, peer: ec.EllipticCurvePublicKey) -> bytes:
        """The shared secret, 32 bytes. It crosses the bus between TPM and processor in clear."""
        with self._connected() as connection:
            point = sized(packed_point(peer))
            results = connection.call(
                Command.ECDH_ZGEN, [self._key(connection, key)], point, [PASSWORD]
            )
            return Reader(results.sized()).sized().rjust(32, b"\0")

    def certify(self, key: WrappedKey, attestation_key: WrappedKey, nonce: bytes) -> Signed:
        """States that the key is in the same TPM as the attestation key. The nonce has at most 32 bytes."""
        with self._connected() as connection:
            handles = [self._key(connection, key), self._key(connection, attestation_key)]
            results = connection.call(
                Command.CERTIFY, handles, sized(nonce) + words(NULL), [PASSWORD] * 2
            )
            return Signed(results.sized(), results.rest())

    def activate(
        self,
        endorsement_key: EndorsementKey,
        attestation_key: WrappedKey,
        blob: bytes,
        encrypted_seed: bytes,
    ) -> bytes:
        """The secret that `make_credential` has encrypted for these two keys."""
        profile = ENDORSEMENT_PROFILES[endorsement_key.type]
        with self._connected(_ENDORSEMENT_TIMEOUT_FACTOR) as connection:
            handles = [
                self._key(connection, attestation_key),
                self._endorsement_key(connection, profile),
            ]
            sessions = [
                PASSWORD,
                _policy_session(connection, endorsement_key.public.hash_name, profile),
            ]
            parameters = sized(blob) + sized(encrypted_seed)
            return connection.call(
                Command.ACTIVATE_CREDENTIAL, handles, parameters, sessions
            ).sized()

    def quote(self, attestation_key: WrappedKey, selection: Selection, nonce: bytes) -> Signed:
        """States the digest of the selected PCRs. The nonce has at most 32 bytes."""
        with self._connected() as connection:
            parameters = sized(nonce) + words(NULL) + packed_selection(selection)
            handle = self._key(connection, attestation_key)
            results = connection.call(Command.QUOTE, [handle], parameters, [PASSWORD])
            return Signed(results.sized(), results.rest())

    def active_banks(self) -> list[str]:
        """The banks that have PCRs, such as "sha256"."""
        with self._connected() as connection:
            banks = connection.capability(Capability.PCRS, 0, 1).selection()
        return [bank for bank, pcrs in banks.items() if pcrs]

    def read_pcrs(self, selection: Selection) -> dict[str, dict[int, bytes]]:
        """The values by bank and number. An inactive bank has none."""
        values: dict[str, dict[int, bytes]] = {bank: {} for bank in selection}
        with self._connected() as connection:
            for bank, pcrs in selection.items():
                missing = set(pcrs)
                while missing:  # a response has eight values at most
                    results = connection.call(
                        Command.PCR_READ, (), packed_selection({bank: missing})
                    )
                    _, read, _ = (
                        results.number(4),
                        results.selection().get(bank, ()),
                        results.number(4),
                    )
                    if missing.isdisjoint(read):
                        break
                    values[bank] |= {pcr: results.sized() for pcr in read}
                    missing -= set(read)
        return values

    def _work(self) -> None:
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

    def _busy(self) -> TpmUnavailableError:
        return TpmUnavailableError(f"the TPM at {self.path} is still busy with earlier commands")

    @contextmanager
    def _connected(self, timeout_factor: int = 1) -> Iterator[Connection]:
        if is_on_event_loop():
            raise RuntimeError("a TPM must not block the event loop: use Tpm.run")
        timeout_s = self._timeout_s * timeout_factor
        if not self._turn.acquire(timeout=timeout_s):
            raise self._busy()
        try:
            with connected(self.path, timeout_s) as connection:
                yield connection
        finally:
            self._turn.release()

    def _cached(self, connection: Connection, source: bytes, load: Callable[[], int]) -> int:
        """Loads a key from its saved context, which spares the TPM the derivation of a primary key."""
        if context := self._contexts.get(source):
            with suppress(TpmRefusedError):  # a reset or a clear has made it invalid
                return connection.load(Command.CONTEXT_LOAD, (), context)
        handle = load()
        if len(self._contexts) >= _MAX_CONTEXTS:
            self._contexts.clear()
        self._contexts[source] = connection.call(Command.CONTEXT_SAVE, [handle]).rest()
        return handle

    def _primary(self, connection: Connection, template: bytes) -> int:
        return self._cached(connection, template, lambda: connection.primary(template))

    def _endorsement_key(self, connection: Connection, profile: EndorsementProfile) -> int:
        is_kept = connection.handles(profile.handle, 1) == [profile.handle]
        # The owner can keep any key at that handle. These bytes are type, hash, attributes and policy.
        if is_kept and connection.public(profile.handle)[:42] == profile.template[:42]:
            return profile.handle
        return self._primary(connection, profile.template)

    def _key(self, connection: Connection, key: WrappedKey) -> int:
        return self._cached(connection, key.private, lambda: self._unwrap(connection, key))

    def _unwrap(self, connection: Connection, key: WrappedKey) -> int:
        parent = self._primary(connection, PARENT)
        if Public.parse(connection.public(parent)).name != key.parent_name:
            raise OtherTpmError(
                f"the TPM at {self.path} is not the one that made the node's keys: "
                "the TPM was replaced, or this disk is a copy"
            )
        try:
            handle = connection.load(
                Command.LOAD, [parent], sized(key.private) + sized(key.public.data), [PASSWORD]
            )
        except TpmRefusedError as error:
            if error.code != _INTEGRITY:
                raise
            raise TpmClearedError(
                f"the TPM at {self.path} was cleared, so the node's keys are gone"
            ) from error
        connection.unload(parent)
        return handle


@lru_cache(maxsize=16)
def tpm_at(path: Path) -> Tpm:
    """The process's one Tpm for the path, so that all its keys share a thread."""
    return Tpm(path)


def _policy_session(connection: Connection, hash_name: str, profile: EndorsementProfile) -> int:
    """A session that may use the endorsement key.

    A P-384 key would take an empty password, too. But then each power cut would count as a wrong one.
    """
    parameters = (
        sized(os.urandom(16)) + sized(b"") + _POLICY_SESSION + words(NULL, HASH_IDS[hash_name])
    )
    session = connection.load(Command.START_AUTH_SESSION, [_NO_HANDLE] * 2, parameters)
    no_limits = sized(b"") * 3 + bytes(4)
    connection.call(Command.POLICY_SECRET, [ENDORSEMENT_HIERARCHY, session], no_limits, [PASSWORD])
    if profile.branches:
        branches = len(profile.branches).to_bytes(4) + b"".join(map(sized, profile.branches))
        connection.call(Command.POLICY_OR, [session], branches)
    return session


def _certificate(connection: Connection, index: int) -> bytes:
    """The certificate at the NV index, without the padding that some manufacturers add. Empty if there is none."""
    if connection.handles(index, 1) != [index]:
        return b""
    public = Reader(connection.call(Command.NV_READ_PUBLIC, [index]).sized())
    _, attributes, _, size_bytes = (
        public.take(6),
        public.number(4),
        public.sized(),
        public.number(2),
    )
    if not attributes & _NV_WRITTEN:
        return b""
    limit = connection.capability(Capability.PROPERTIES, _NV_BUFFER_MAX, 1)
    # Early TPMs do not state their limit.
    is_stated = limit.number(4) and limit.number(4) == _NV_BUFFER_MAX
    chunk_bytes = (is_stated and limit.number(4)) or 512
    data = b""
    for offset in range(0, size_bytes, chunk_bytes):
        part = words(min(chunk_bytes, size_bytes - offset), offset)
        data += connection.call(Command.NV_READ, [index, index], part, [PASSWORD]).sized()
    # A DER sequence with two bytes of length, as each certificate is.
    return data[: 4 + int.from_bytes(data[2:4])] if data.startswith(b"\x30\x82") else b""
