"""OpenSSL accepts our certificates, requests and keys, and we accept its requests."""

import subprocess
from pathlib import Path

import pytest
from cryptography import x509

from souverix.trust.ca import IssuingCa, new_csr, verify_csr
from souverix.trust.certificates import certificate_identity, to_pem, verify_chain
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.keys import to_pem as key_to_pem
from tests.support.builders.certificates import TRUST_DOMAIN, CertificateTree, create_child_ca


def issue_certificate(authority: IssuingCa, tree: CertificateTree, kind: Kind, name: str) -> x509.Certificate:
    return authority.issue(new_tls_key().public_key(), kind, name, tree.made_at)


def openssl_verifies(tmp_path: Path, tree: CertificateTree, chain: tuple[x509.Certificate, ...], *options: str) -> bool:
    for name, certificates in (("root", tree.root.certificates), ("leaf", chain[:1]), ("between", chain[1:])):
        (tmp_path / name).write_bytes(to_pem(certificates))
    command = ["openssl", "verify", "-x509_strict", "-CAfile", str(tmp_path / "root"), *options]
    command += ["-untrusted", str(tmp_path / "between"), str(tmp_path / "leaf")]
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


@pytest.mark.parametrize("kind", [Kind.CONTROLLER, Kind.NODE, Kind.RELAY, Kind.USER])
def test_leaf_certificate_is_valid_for_souverix_and_openssl(
    certificate_tree: CertificateTree, tmp_path: Path, kind: Kind
) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    leaf = issue_certificate(zone, certificate_tree, kind, "somebody")
    presented = (leaf, *zone.intermediates)
    chain = verify_chain(presented, certificate_tree.root.certificates, certificate_tree.made_at)
    assert str(chain.identity) == f"spiffe://{TRUST_DOMAIN}/edge-zone-a1/{kind}/somebody"
    assert chain.path == ("global", "region-a", "edge-zone-a1")
    assert openssl_verifies(tmp_path, certificate_tree, presented, "-purpose", "sslclient")
    serves = kind in (Kind.CONTROLLER, Kind.RELAY)
    assert openssl_verifies(tmp_path, certificate_tree, presented, "-purpose", "sslserver") is serves


def test_ca_without_delegation_cannot_have_subordinate_cas(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    at = certificate_tree.made_at
    key = new_tls_key()
    region = certificate_tree.authorities["region-a"]
    certificate = region.issue_ca(key.public_key(), "edge-zone-a9", at, may_delegate=False)
    zone = IssuingCa(key, (certificate, *region.certificates))
    leaf = issue_certificate(zone, certificate_tree, Kind.NODE, "n1")
    presented = (leaf, *zone.intermediates)
    assert verify_chain(presented, certificate_tree.root.certificates, at)
    below = create_child_ca(zone, "cluster-1", at)
    presented = (issue_certificate(below, certificate_tree, Kind.NODE, "n1"), *below.intermediates)
    with pytest.raises(CertificateRejected) as exc_info:
        verify_chain(presented, certificate_tree.root.certificates, at)
    assert exc_info.value.reason is Reason.OUT_OF_SCOPE
    assert not openssl_verifies(tmp_path, certificate_tree, presented)


def test_only_the_public_key_is_taken_from_a_csr(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    key = new_tls_key()
    request = new_csr(key)
    assert verify_csr(request) == key.public_key()
    path = tmp_path / "request"
    path.write_bytes(request)
    done = subprocess.run(
        ["openssl", "req", "-inform", "DER", "-in", path, "-verify", "-noout"], check=False, capture_output=True
    )
    assert done.returncode == 0
    leaf = certificate_tree.authorities["region-b"].issue(
        verify_csr(request), Kind.NODE, "n1", certificate_tree.made_at
    )
    assert certificate_identity(leaf).domain == "region-b"


@pytest.mark.parametrize("options", [(), ("-text",), ("-text", "-newhdr")])
def test_csr_created_by_openssl_is_accepted(tmp_path: Path, options: tuple[str, ...]) -> None:
    command = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=n1"
    done = subprocess.run([*command.split(), *options, "-keyout", tmp_path / "key"], check=True, capture_output=True)
    assert verify_csr(done.stdout)


PASSPHRASE = b"correct horse battery"


def test_openssl_reads_an_encrypted_key(tmp_path: Path) -> None:
    path = tmp_path / "root.key"
    path.write_bytes(key_to_pem(new_tls_key(), PASSPHRASE))
    done = subprocess.run(
        ["openssl", "pkey", "-in", path, "-passin", f"pass:{PASSPHRASE.decode()}", "-noout"], check=False
    )
    assert done.returncode == 0
