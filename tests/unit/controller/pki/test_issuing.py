"""Tests certificate issuance by a domain's CA."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest

from controller.auth.client_identity import CertificateAuthenticator
from controller.config.sections import CaSection
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.pki.key_store import KeyStore
from federation.events.aspects import CERTIFICATE_AUTHORITY
from souverix.internal.v1 import records_pb2
from souverix.trust.ca import IssuingCa, compute_renewal_time
from souverix.trust.certificates import get_dns_names, get_ip_addresses, to_der
from souverix.trust.files import CA_FILE, CA_KEY_FILE, ReloadedCredentials, write_ca, write_identity
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from tests.support.builders.certificates import CertificateTree, create_child_ca
from tests.support.fakes.memory_controller import child_controller, root_controller

REGION = "region-a"
PASSPHRASE = b"a long passphrase"


class Region:
    """The issuer of region-a's controller, with a manual clock."""

    def __init__(self, tree: CertificateTree, directory: Path) -> None:
        self.tree = tree
        self.now: datetime = tree.made_at
        self.directory = directory / "ca"
        self.keep(tree.authorities[REGION])
        passphrase_file = directory / "passphrase"
        passphrase_file.write_bytes(PASSPHRASE + b"\n")
        self.held = ReloadedCredentials(tree.leaf(REGION, Kind.CONTROLLER, "region-a-control", into=directory / "tls"))
        section = CaSection(str(self.directory), str(passphrase_file), machine_lifetime_h=12)
        self.store = KeyStore(directory)
        self.root = root_controller()
        controller = child_controller(self.root, "region-a-control", REGION)
        self.state = controller.state
        authenticator = CertificateAuthenticator(self.held, self.state, lambda: self.now)
        self.issuer = Issuer(section, REGION, authenticator, self.store, lambda: self.now)
        self._controller = controller

    def state_authorities(self, *authorities: IssuingCa) -> None:
        """Writes the parent controller's CA record."""
        record = records_pb2.CertificateAuthority(
            domain=REGION, certificates=[to_der(a.certificate) for a in authorities]
        )
        self.root.submit(
            lambda p: p.write(REGION, f"domains/{REGION}", CERTIFICATE_AUTHORITY, record, principal="user:test")
        )
        self._controller.receive_from(self.root)

    def keep(self, authority: IssuingCa) -> None:
        self.directory.mkdir(exist_ok=True)
        for name in (CA_FILE, CA_KEY_FILE, "roots.pem"):
            (self.directory / name).unlink(missing_ok=True)
        write_ca(self.directory, authority.certificates, to_pem(authority.key, PASSPHRASE))


@pytest.fixture
def region(certificate_tree: CertificateTree, tmp_path: Path) -> Region:
    return Region(certificate_tree, tmp_path)


def test_machine_certificates_have_the_configured_lifetime(region: Region) -> None:
    region.now += timedelta(days=40)
    leaf = region.issuer.issue(new_tls_key().public_key(), Kind.NODE, "n1")
    assert leaf.not_valid_after_utc == region.now.replace(microsecond=0) + timedelta(hours=12)
    assert compute_renewal_time(leaf) > region.now
    relay = region.issuer.issue(new_tls_key().public_key(), Kind.RELAY, "r1")
    assert get_dns_names(relay) == ("_nodes.region-a.global.souverix.test",)


def test_controller_certificate_keeps_its_names(region: Region) -> None:
    key = new_tls_key()
    leaf, *above = region.issuer.issue_own(key.public_key())
    present = region.held.current.leaf
    assert get_dns_names(leaf) == get_dns_names(present)
    assert get_ip_addresses(leaf) == get_ip_addresses(present) != ()
    assert (leaf, *above)[1:] == region.held.current.certificates[1:]


def test_expired_ca_fails_to_issue_with_an_error(region: Region) -> None:
    region.now += timedelta(days=4 * 365)
    with pytest.raises(CaUnavailable, match=r"CA .* expired at"):
        region.issuer.issue(new_tls_key().public_key(), Kind.NODE, "n1")


def test_ca_of_another_domain_is_rejected(region: Region) -> None:
    region.keep(region.tree.authorities["region-b"])
    with pytest.raises(CaUnavailable, match="this controller requires the CA of domain region-a"):
        region.issuer.current_ca()


def test_new_ca_issues_for_machines_only_after_the_controller_certificate_switches(region: Region) -> None:
    old = region.issuer.issue(new_tls_key().public_key(), Kind.NODE, "n1")
    assert not region.issuer.has_ca_changed_since(old)
    region.keep(create_child_ca(region.tree.authorities["global"], REGION, region.now))
    assert region.issuer.has_ca_changed_since(old)
    assert region.issuer.has_ca_changed_since(region.held.current.leaf)
    with pytest.raises(CaUnavailable, match="is not trusted according to the event log"):
        region.issuer.issue(new_tls_key().public_key(), Kind.NODE, "n2")
    key = new_tls_key()
    own = region.issuer.issue_own(key.public_key())
    write_identity(region.held.files.certificate.parent, to_pem(key), own)
    assert region.held.reload()
    assert region.issuer.issue(new_tls_key().public_key(), Kind.NODE, "n2")


def test_successor_ca_is_used_once_published(region: Region) -> None:
    old = region.tree.authorities[REGION]
    region.issuer.check_published()
    region.state_authorities(old)
    region.issuer.check_published()
    new = create_child_ca(region.tree.authorities["global"], REGION, region.now)
    region.keep(new)
    with pytest.raises(CaUnavailable, match="keeps its current certificate"):
        region.issuer.check_published()
    region.state_authorities(new, old)
    region.issuer.check_published()
    # The controller's certificate is still from the old CA, while machines get theirs from the new CA.
    assert region.issuer.has_ca_changed_since(region.held.current.leaf)
    assert region.issuer.issue(new_tls_key().public_key(), Kind.NODE, "n2")


def test_missing_files_are_reported_with_their_path(region: Region) -> None:
    (region.directory / CA_KEY_FILE).unlink()
    with pytest.raises(CaUnavailable, match=CA_KEY_FILE):
        region.issuer.current_ca()
