"""Issues certificates from the domain's CA, if this controller has its key. Callers handle authorization."""

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import lru_cache
from pathlib import Path

from cryptography import x509

from controller.auth.client_identity import CertificateAuthenticator
from controller.config.sections import CaSection, ConfigError, ControllerConfig
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.key_store import CA_ENTRY, KeyStore
from controller.pki.signing_queue import SigningQueue
from controller.scheduling.steady_clock import utc_now
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.pkcs11.keys import read_ca_key
from souverix.pkcs11.uri import KeyUri
from souverix.trust.ca import IssuingCa, ServerNames
from souverix.trust.certificates import (
    certificate_identity,
    check_issued,
    fingerprint,
    get_dns_names,
    get_ip_addresses,
    parse_der,
    to_der,
)
from souverix.trust.errors import CertificateRejected, FilesUnusable, KeyUnreadable, NameInvalid
from souverix.trust.files import ReloadedCa
from souverix.trust.identity import Kind, get_domain_dns_name, get_node_server_name
from souverix.trust.keys import NamedKey


class Issuer:
    """Issues certificates for this controller's domain.

    The CA key may be in a PKCS#11 token, so all signing must go through `sign` or `submit`, which can raise
    `KeyUnavailable`.
    """

    def __init__(
        self,
        section: CaSection,
        own_domain: str,
        authenticator: CertificateAuthenticator,
        store: KeyStore,
        now: Callable[[], datetime] = utc_now,
    ) -> None:
        self._store = store
        self._files = configured_ca(section)
        self.own_domain = own_domain
        self._authenticator = authenticator
        self.machine_lifetime = timedelta(hours=section.machine_lifetime_h)
        self.controller_lifetime = timedelta(hours=section.controller_lifetime_h)
        #: How long after its expiry a certificate can still be recovered.
        self.recovery_window = timedelta(days=section.recovery_days)
        self.now = now
        self.queue = SigningQueue()
        #: The configured location of the CA key, or None to leave the key where it is.
        self.key_uri = KeyUri.for_service(section.key) if section.key else None
        #: Errors from the leader's PKCS#11 key management tasks, by task. Signing may still work.
        self.key_problems: dict[str, str] = {}

    def current_ca(self) -> IssuingCa:
        """Returns the CA from the key store, falling back to the configured files. Raises `CaUnavailable`."""
        try:
            ca = self._store.load_ca(self.now()) or self._load_from_files()
        except (FilesUnusable, KeyUnreadable, CertificateRejected) as error:
            raise CaUnavailable(
                f"failed to load the CA of domain {self.own_domain}: {error}", domain=self.own_domain
            ) from error
        if ca.identity.domain != self.own_domain or ca.identity.is_root:
            raise CaUnavailable(
                f"{self._directory} contains {ca.identity}, but this controller requires the "
                f"CA of domain {self.own_domain}",
                domain=self.own_domain,
            )
        return ca

    def _load_from_files(self) -> IssuingCa:
        if self._files is None:
            raise FilesUnusable(f"{self._store.directory} contains no CA, and ca.directory is not set")
        return self._files.current(self.now())

    @property
    def _directory(self) -> Path:
        if self._files is None or self._store.get(CA_ENTRY) is not None:
            return self._store.directory
        return self._files.directory

    def root_fingerprint(self) -> str:
        """Returns the fingerprint of the root CA that new clients should pin. Raises `CaUnavailable`.

        During a root rotation, this is the old root. A client that pins it can verify both roots and survives a
        rollback.
        """
        root, bundle = self.current_ca().certificates[-1], self._authenticator.trust_bundle()
        if bundle is not None and bundle.rotations and bundle.rotations[-1].previous in bundle.roots:
            root = parse_der(bundle.rotations[-1].previous)
        return fingerprint(root)

    @property
    def uses_pkcs11(self) -> bool:
        """Whether the CA key is in a PKCS#11 token. Raises `CaUnavailable`."""
        return isinstance(self.current_ca().key, NamedKey)

    async def sign[T](self, sign: Callable[..., T], *arguments: object) -> T:
        """Calls a function that signs with the CA key.

        The function may run in another thread, so it must not read the replicated state.
        """
        return await self.queue.run(sign, *arguments) if self.uses_pkcs11 else sign(*arguments)

    async def submit[T, R](
        self, submit: Callable[[Callable[[Proposal], T]], Awaitable[R]], decide: Callable[[Proposal], T]
    ) -> R:
        """Submits a write whose `decide` callback calls `issue` or `sign_in_decision`. The callback may run several
        times.
        """
        return await self.queue.submit(submit, decide)

    def sign_in_decision[T](self, sign: Callable[..., T], *arguments: object) -> T:
        """Like `sign`, but for use in the `decide` callback of `submit`. The callback must pass the same arguments each
        time it runs.
        """
        return self.queue.get_signature(sign, *arguments) if self.uses_pkcs11 else sign(*arguments)

    def issue(self, public_key: object, kind: Kind, name: str) -> x509.Certificate:
        """Issues a machine or user certificate. Must be called from the `decide` callback of `submit`. Raises
        `CaUnavailable`.
        """
        leaf = self.sign_in_decision(self._issue_leaf, self.current_ca(), public_key, kind, name)
        self._check_trusted(leaf)
        return leaf

    async def renew(
        self, public_key: object, current_certificate: x509.Certificate, user_lifetime: timedelta | None
    ) -> x509.Certificate:
        """Renews a machine or user certificate. Raises `CaUnavailable`."""
        owner = certificate_identity(current_certificate)
        leaf = await self.sign(
            self._issue_leaf, self.current_ca(), public_key, owner.kind, owner.name, current_certificate, user_lifetime
        )
        self._check_trusted(leaf)
        return leaf

    def _issue_leaf(
        self,
        ca: IssuingCa,
        public_key: object,
        kind: Kind,
        name: str,
        renewed_from: x509.Certificate | None = None,
        user_lifetime: timedelta | None = None,
    ) -> x509.Certificate:
        try:
            return ca.issue(
                public_key,
                kind,
                name,
                self.now(),
                lifetime=user_lifetime if kind is Kind.USER else self.machine_lifetime,
                renewed_from=renewed_from,
            )
        except (CertificateRejected, NameInvalid) as error:
            raise CaUnavailable(
                f"the CA of domain {self.own_domain} cannot issue the certificate: {error}", domain=self.own_domain
            ) from error

    def issue_own(self, public_key: object) -> tuple[x509.Certificate, ...]:
        """Issues a new certificate for this controller with the same names, and returns it with its intermediates.

        Call this through `sign` or in a thread. Use `check_published` first to make sure that peers trust the CA.
        Raises `CaUnavailable`, `CertificateRejected` or `NameInvalid`.
        """
        current_certificate, ca = self._authenticator.credentials.current.leaf, self.current_ca()
        leaf = ca.issue(
            public_key,
            Kind.CONTROLLER,
            certificate_identity(current_certificate).name,
            self.now(),
            lifetime=self.controller_lifetime,
            servers=get_extra_server_names(ca, current_certificate),
            renewed_from=current_certificate,
        )
        return (leaf, *ca.intermediates)

    def has_ca_changed_since(self, leaf: x509.Certificate) -> bool:
        """Returns whether the CA has been replaced since `leaf` was issued. Raises `CaUnavailable`."""
        return not _is_issued_by(leaf, self.current_ca().certificate)

    def check_published(self) -> None:
        """Raises `CaUnavailable` if the event log lists CAs for this domain, but not the current CA.

        Other controllers would reject certificates from an unpublished CA. The check passes if the log lists no CA at
        all.
        """
        published_cas = self._authenticator.published_cas(self.own_domain)
        own_key = self.current_ca().certificate.public_key()
        if published_cas and own_key not in [ca.public_key() for ca in published_cas]:
            raise CaUnavailable(
                f"the CA for domain {self.own_domain} in {self._directory} has not been published "
                "yet; this controller keeps its current certificate until then",
                domain=self.own_domain,
            )

    def to_message(self, leaf: x509.Certificate) -> join_pb2.IssuedCertificate:
        """Builds the API message for an issued certificate and its intermediates. Raises `CaUnavailable`."""
        issued_certificate = join_pb2.IssuedCertificate(
            certificates=[to_der(certificate) for certificate in (leaf, *self.current_ca().intermediates)]
        )
        issued_certificate.expire_time.FromDatetime(leaf.not_valid_after_utc)
        return issued_certificate

    def _check_trusted(self, leaf: x509.Certificate) -> None:
        """Raises `CaUnavailable` if this controller would reject the certificate and lock out its owner."""
        try:
            check_issued(leaf, self._authenticator.trusted_cas(self.own_domain), self.now())
        except CertificateRejected as error:
            raise CaUnavailable(
                f"the CA for domain {self.own_domain} in {self._directory} is not trusted according "
                f"to the event log; run `souverixctl get rotation {self.own_domain}` to list the "
                "trusted CAs",
                domain=self.own_domain,
            ) from error


def configured_ca(section: CaSection) -> ReloadedCa | None:
    """Returns the CA in `ca.directory`, if that is set. It is used until the key store contains a CA."""
    passphrase = Path(section.passphrase_file) if section.passphrase_file else None
    if not section.directory:
        return None
    return ReloadedCa(Path(section.directory), passphrase, read_ca_key)


def load_issuer(
    config: ControllerConfig, authenticator: CertificateAuthenticator | None, store: KeyStore
) -> Issuer | None:
    """Creates the issuer, or returns None without TLS or a CA. Raises `ConfigError` if the CA is unusable."""
    if config.ca is None or authenticator is None:
        return None
    issuer = Issuer(config.ca, config.controller.domain, authenticator, store)
    try:
        issuer.current_ca()
    except CaUnavailable as error:
        raise ConfigError(f"ca: {error}") from error
    return issuer


def get_extra_server_names(ca: IssuingCa, leaf: x509.Certificate) -> ServerNames:
    """Returns the names in a controller certificate other than those that `ca` adds by itself."""
    controller_name = get_domain_dns_name(ca.path, ca.identity.trust_domain)
    dns_names = [
        name for name in get_dns_names(leaf) if name not in (controller_name, get_node_server_name(controller_name))
    ]
    return ServerNames(dns_names, get_ip_addresses(leaf))


# Cached, because the controller checks its own certificate every few seconds.
@lru_cache(maxsize=16)
def _is_issued_by(leaf: x509.Certificate, ca: x509.Certificate) -> bool:
    try:
        check_issued(leaf, [ca], leaf.not_valid_after_utc)
    except CertificateRejected:
        return False
    return True
