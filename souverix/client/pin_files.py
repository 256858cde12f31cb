"""Stores a client's CA pins, by default next to its root CA file, and verifies controllers with them.

If the file cannot be written, the pins last as long as the process. Certificates are parsed only when a pin is missing
or has failed, because `cryptography` takes longer to load than many commands take to run.
"""

import fcntl
import functools
import hashlib
import json
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

lazy from cryptography import x509

from souverix.client.contexts import SCHEDULE_FILE, Context, TlsMaterial
from souverix.files import write_durably
from souverix.trust.ca_pins import Anchor, CaPins, CaRef, DomainPin
from souverix.trust.errors import CertificateRejected, Reason
lazy from souverix.trust.anchors import get_ca_refs, verify_server
lazy from souverix.trust.certificates import certificate_identity, iter_issuers, parse_pem, to_pem

#: A working pin hides the replacement of an ancestor's CA, so the server's chain is fetched again after this time.
REFRESH_INTERVAL_S = 86_400.0


class PinFile:
    """The pins that belong to one root CA file. Get an instance from `open_pin_file` or `find_context_pins`.

    The file contains trust anchors, so it must belong to the owner of `roots`, or to the current user if that is None.
    """

    def __init__(self, path: Path, roots: Path | None) -> None:
        self._roots = roots
        self.path = path
        self._pins = CaPins()
        self._version: object = None
        self._update_lock = threading.Lock()

    def read(self) -> CaPins:
        """Returns the pins, including those that other processes have saved. An invalid file is ignored."""
        try:
            stat = self.path.stat()
            version = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
            if version != self._version and stat.st_uid == self._read_trusted_uid():
                self._pins, self._version = _decode(self.path.read_bytes()), version
        except OSError, ValueError, TypeError, LookupError, AttributeError:
            if self._version is not None and not os.path.exists(self.path):
                self._pins, self._version = CaPins(), None
        return self._pins

    @contextmanager
    def update(self) -> Iterator[CaPins]:
        """Yields the pins while other updates are locked out, and then saves them if possible."""
        with self._update_lock, ExitStack() as stack:
            with suppress(OSError):
                directory = os.open(self.path.parent, os.O_RDONLY)
                stack.callback(os.close, directory)
                fcntl.flock(directory, fcntl.LOCK_EX)
            pins = self.read()
            yield pins
            with suppress(OSError):
                if self._read_trusted_uid() == os.geteuid():
                    write_durably(self.path, _encode(pins))
                    self.read()

    def _read_trusted_uid(self) -> int:
        return self._roots.stat().st_uid if self._roots else os.geteuid()


@functools.lru_cache(maxsize=64)
def open_pin_file(roots: Path) -> PinFile:
    """Returns the pins for the absolute path of a root CA file. All clients in the process share them."""
    return PinFile(roots.with_suffix(".pins.json"), roots)


@functools.lru_cache(maxsize=64)
def _open_configured_pin_file(path: Path) -> PinFile:
    return PinFile(path, None)


def find_context_pins(context: Context) -> tuple[PinFile, str]:
    """Returns a TLS context's pin file, and the key of its server in `CaPins.anchors`."""
    if context.ca_pins:
        file = _open_configured_pin_file(Path(context.ca_pins).absolute())
    else:
        file = open_pin_file(Path(context.tls_files()[2]).absolute())
    return file, context.server_name or context.server


class ContextVerifier:
    """Implements `souverix.dial.verifiers.ServerVerifier` for a context and the contents of its TLS files."""

    def __init__(self, context: Context, material: TlsMaterial) -> None:
        self._material = material
        self._file, self._server = find_context_pins(context)
        self._digest = hashlib.sha256(material.roots_pem + (material.chain_pem or b"")).hexdigest()

    def find_anchor(self) -> Anchor | None:
        """Returns the server's last anchor, or None if its chain must be fetched."""
        anchor = self._file.read().anchors.get(self._server)
        if anchor is None or anchor.files_digest != self._digest:
            return None
        return anchor if abs(time.time() - anchor.verified_s) < REFRESH_INTERVAL_S else None

    def accepts(self, anchor: Anchor) -> bool:
        """Returns whether an anchor is still trusted."""
        return self._file.read().accepts(anchor.cas)

    def verify(self, presented: Sequence[bytes], name: str) -> Anchor:
        """Verifies and pins a fetched chain. Raises `TrustError`.

        The CA file may also contain a proxy's CA, or a domain's CA that the user has pinned by hand. A server that
        does not chain to a federation root is left for gRPC to verify against those.
        """
        trusted_cas = x509.load_pem_x509_certificates(self._material.roots_pem)
        roots = [ca for ca in trusted_cas if _is_federation_root(ca)]
        try:
            return self._pin(presented, name, roots)
        except CertificateRejected as error:
            other_cas = [ca for ca in trusted_cas if ca not in roots]
            if not other_cas or error.reason is Reason.WITHDRAWN:
                raise
            return Anchor(to_pem(other_cas).decode(), name, ())

    def _pin(self, presented: Sequence[bytes], name: str, roots: Sequence[x509.Certificate]) -> Anchor:
        with self._file.update() as pins:
            old_generations = pins.get_generations()
            if self._material.chain_pem:
                leaf, *intermediates = parse_pem(self._material.chain_pem)
                own_cas = tuple(iter_issuers(leaf, (*intermediates, *roots)))
                if own_cas and own_cas[-1] in roots:
                    pins.learn(get_ca_refs(own_cas))
            anchor = verify_server(presented, roots, name, pins, pins.anchors.get(self._server))
            anchor = anchor._replace(files_digest=self._digest, verified_s=time.time())
            pins.set_anchor(self._server, anchor)
            has_risen = not old_generations.items() <= pins.get_generations().items()
        if has_risen:
            # Let the next command ask its issuer which CAs downstream of the replaced one are genuine.
            with suppress(OSError):
                os.truncate(self._file.path.with_name(SCHEDULE_FILE), 0)
        return anchor


def _is_federation_root(ca: x509.Certificate) -> bool:
    try:
        certificate_identity(ca)
    except CertificateRejected, ValueError:
        return False
    return ca.issuer == ca.subject


def _encode(pins: CaPins) -> bytes:
    domains = {"/".join(path): pin for path, pin in pins.domains.items()}
    contacts = {"/".join(path): keys for path, keys in pins.contacts.items()}
    return json.dumps({"domains": domains, "contacts": contacts, "anchors": pins.anchors}).encode()


def _decode(data: bytes) -> CaPins:
    document, pins = json.loads(data), CaPins()
    for path, (generations, key, ancestor_keys, is_revoked) in document["domains"].items():
        pins.domains[tuple(path.split("/"))] = DomainPin(tuple(generations), key, tuple(ancestor_keys), is_revoked)
    for server, (pem, name, cas, digest, verified_s) in document["anchors"].items():
        refs = tuple(
            CaRef(domain, generation, key, tuple(alternate_keys), is_revoked)
            for domain, generation, key, alternate_keys, is_revoked in cas
        )
        pins.anchors[server] = Anchor(pem, name, refs, digest, verified_s)
    for path, keys in document["contacts"].items():
        pins.contacts[tuple(path.split("/"))] = {key: tuple(generations) for key, generations in keys.items()}
    return pins
