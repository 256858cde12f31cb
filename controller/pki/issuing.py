"""Issues certificates with the own domain's authority, if this controller has it. Callers decide who gets one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from pathlib import Path
from typing import TypeVar

from cryptography import x509

from controller.auth.client_identity import CertificateAuthenticator
from controller.config.sections import CaSection, ConfigError, ControllerConfig
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.key_store import AUTHORITY, KeyStore
from controller.pki.signing_queue import SigningQueue
from controller.scheduling.steady_clock import utc_now
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.pkcs11.keys import read_authority_key
from souverix.pkcs11.uri import KeyUri
from souverix.trust.authority import Authority, ServerNames
from souverix.trust.certificates import (
    check_issued,
    dns_names_of,
    fingerprint,
    identity_of,
    ip_addresses_of,
    parse_der,
    to_der,
)
from souverix.trust.errors import (
    CertificateRefused,
    FilesUnusable,
    KeyUnreadable,
    NameInvalid,
)
from souverix.trust.files import ReloadedAuthority
from souverix.trust.identity import Kind, dns_name_of, nodes_name_of
from souverix.trust.keys import NamedKey

T = TypeVar("T")
R = TypeVar("R")


class Issuer:
    """Issues certificates for the own domain.

    The key may be in a PKCS#11 token. So all that signs goes through `sign` or `submit`. It can raise `KeyUnavailable`.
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
        self._files = configured_authority(section)
        self.own_domain = own_domain
        self._authenticator = authenticator
        self.machine_life = timedelta(hours=section.machine_lifetime_h)
        self.controller_life = timedelta(hours=section.controller_lifetime_h)
        #: How long after its expiry a certificate can still be recovered.
        self.recovery = timedelta(days=section.recovery_days)
        self.now = now
        self.queue = SigningQueue()
        #: Where the settings want the key. None: where it is.
        self.key_uri = KeyUri.for_service(section.key) if section.key else None
        #: What the leader cannot do in the PKCS#11 token, by task, even if it can sign.
        self.key_problems: dict[str, str] = {}

    def authority(self) -> Authority:
        """Returns the authority, as it is now in the key store, or else in the files. Raises `CaUnavailable`."""
        try:
            authority = self._store.authority(self.now()) or self._in_files()
        except (FilesUnusable, KeyUnreadable, CertificateRefused) as error:
            raise CaUnavailable(
                f"the authority of {self.own_domain} cannot be used: {error}",
                domain=self.own_domain,
            ) from error
        if authority.identity.domain != self.own_domain or authority.identity.is_root:
            raise CaUnavailable(
                f"{self._directory} holds {authority.identity}, and this controller "
                f"is of domain {self.own_domain}",
                domain=self.own_domain,
            )
        return authority

    def _in_files(self) -> Authority:
        if self._files is None:
            raise FilesUnusable(f"{self._store.directory} has none, and ca.directory is not set")
        return self._files.current(self.now())

    @property
    def _directory(self) -> Path:
        if self._files is None or self._store.get(AUTHORITY) is not None:
            return self._store.directory
        return self._files.directory

    def root_fingerprint(self) -> str:
        """Returns the fingerprint of the root by which a newcomer trusts this controller. Raises `CaUnavailable`.

        While the root is replaced, this is the old one: a newcomer comes from it to both, and can follow a rollback.
        """
        root, bundle = self.authority().certificates[-1], self._authenticator.trust_bundle()
        if (
            bundle is not None
            and bundle.successions
            and bundle.successions[-1].previous in bundle.roots
        ):
            root = parse_der(bundle.successions[-1].previous)
        return fingerprint(root)

    @property
    def uses_pkcs11(self) -> bool:
        """Whether the authority's key is in a PKCS#11 token. Raises `CaUnavailable`."""
        return isinstance(self.authority().key, NamedKey)

    async def sign(self, sign: Callable[..., T], *arguments: object) -> T:
        """Calls a function that signs with the authority's key. It may run in a thread, so it must not read facts."""
        return await self.queue.run(sign, *arguments) if self.uses_pkcs11 else sign(*arguments)

    async def submit(
        self,
        submit: Callable[[Callable[[Proposal], T]], Awaitable[R]],
        decide: Callable[[Proposal], T],
    ) -> R:
        """Passes a decision that calls `issue` or `signed` to the journal's `submit`. It may run several times."""
        return await self.queue.submit(submit, decide)

    def signed(self, sign: Callable[..., T], *arguments: object) -> T:
        """Like `sign`, in a decision of `submit`. Each run of the decision must pass equal arguments."""
        return self.queue.result_of(sign, *arguments) if self.uses_pkcs11 else sign(*arguments)

    def issue(self, public_key: object, kind: Kind, name: str) -> x509.Certificate:
        """In a decision of `submit`: issues a certificate for a machine or a user. Raises `CaUnavailable`."""
        leaf = self.signed(self._leaf, self.authority(), public_key, kind, name)
        self._check_known(leaf)
        return leaf

    async def renew(
        self, public_key: object, current: x509.Certificate, user_life: timedelta | None
    ) -> x509.Certificate:
        """Issues the successor of a machine's or a user's certificate. Raises `CaUnavailable`."""
        owner = identity_of(current)
        leaf = await self.sign(
            self._leaf, self.authority(), public_key, owner.kind, owner.name, current, user_life
        )
        self._check_known(leaf)
        return leaf

    def _leaf(
        self,
        authority: Authority,
        public_key: object,
        kind: Kind,
        name: str,
        renewed_from: x509.Certificate | None = None,
        user_life: timedelta | None = None,
    ) -> x509.Certificate:
        try:
            return authority.issue(
                public_key,
                kind,
                name,
                self.now(),
                life=user_life if kind is Kind.USER else self.machine_life,
                renewed_from=renewed_from,
            )
        except (CertificateRefused, NameInvalid) as error:
            raise CaUnavailable(
                f"the authority of {self.own_domain} cannot issue: {error}",
                domain=self.own_domain,
            ) from error

    def issue_own(self, public_key: object) -> tuple[x509.Certificate, ...]:
        """Issues a new certificate for this controller, with the names in the present one.

        Returns it with its intermediates. Call it through `sign`, or in a thread.

        Does not check whether others know the authority: see `check_published`. Raises `CaUnavailable`,
        `CertificateRefused`, `NameInvalid`.
        """
        current, authority = self._authenticator.credentials.current.leaf, self.authority()
        controller_name = dns_name_of(authority.path, authority.identity.trust_domain)
        dns = [
            name
            for name in dns_names_of(current)
            if name not in (controller_name, nodes_name_of(controller_name))
        ]
        leaf = authority.issue(
            public_key,
            Kind.CONTROLLER,
            identity_of(current).name,
            self.now(),
            life=self.controller_life,
            servers=ServerNames(dns, ip_addresses_of(current)),
            renewed_from=current,
        )
        return (leaf, *authority.intermediates)

    def has_replaced(self, leaf: x509.Certificate) -> bool:
        """Returns whether the authority has had a new certificate since it issued `leaf`. Raises `CaUnavailable`."""
        try:
            check_issued(leaf, [self.authority().certificate], leaf.not_valid_after_utc)
        except CertificateRefused:
            return True
        return False

    def check_published(self) -> None:
        """Raises `CaUnavailable` if the log declares other authorities for the own domain, but not the present one.

        Other controllers would refuse the certificates it issues. If the log declares none at all, there is nothing to
        wait for.
        """
        published = self._authenticator.published_authorities(self.own_domain)
        own_key = self.authority().certificate.public_key()
        if published and own_key not in [each.public_key() for each in published]:
            raise CaUnavailable(
                f"{self._directory} holds an authority of {self.own_domain} that is not stated yet; this "
                "controller goes on by its present certificate until it is",
                domain=self.own_domain,
            )

    def answer(self, leaf: x509.Certificate) -> join_pb2.IssuedCertificate:
        """Returns the message that gives a certificate to its owner. Raises `CaUnavailable`."""
        issued = join_pb2.IssuedCertificate(
            certificates=[to_der(c) for c in (leaf, *self.authority().intermediates)]
        )
        issued.expire_time.FromDatetime(leaf.not_valid_after_utc)
        return issued

    def _check_known(self, leaf: x509.Certificate) -> None:
        """Raises `CaUnavailable` if this controller would refuse the certificate: its owner would be locked out."""
        try:
            check_issued(leaf, self._authenticator.authorities_of(self.own_domain), self.now())
        except CertificateRefused as error:
            raise CaUnavailable(
                f"{self._directory} holds an authority of {self.own_domain} that the log does not accept; "
                f"`souverixctl get rotation {self.own_domain}` shows those that it does",
                domain=self.own_domain,
            ) from error


def configured_authority(section: CaSection) -> ReloadedAuthority | None:
    """Returns the files of the authority, if the settings name some. They count until the key store has one."""
    passphrase = Path(section.passphrase_file) if section.passphrase_file else None
    if not section.directory:
        return None
    return ReloadedAuthority(Path(section.directory), passphrase, read_authority_key)


def load_issuer(
    config: ControllerConfig, authenticator: CertificateAuthenticator | None, store: KeyStore
) -> Issuer | None:
    """Returns the configured issuer; None without TLS or an authority. Raises `ConfigError` if it is unusable."""
    if config.ca is None or authenticator is None:
        return None
    issuer = Issuer(config.ca, config.controller.domain, authenticator, store)
    try:
        issuer.authority()
    except CaUnavailable as error:
        raise ConfigError(f"authority: {error}") from error
    return issuer
