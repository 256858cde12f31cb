"""The interconnect example reports whether a STIR certificate can sign calls, and when to renew it.

Of 15,935 real certificates, 73% last 30 days or less, and 48% last eight days or less
(martinisecurity/shaken-pki-reports, August 2025). The requirements come from RFC 8225 (ES256), RFC 8226 (TNAuthList),
RFC 5280 (path validation) and ATIS-1000080 (certificate profile and indirect CRL).
"""

import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.builders.stir import CA_NAME, CA_SERIAL, LEAF_SERIAL, Credentials, create_crl

ROOT = Path(__file__).parents[4]
PROGRAM = ROOT / "deploy/examples/interconnect/inspect-stir"
REAL_CERTIFICATES = ROOT / "tests/stir_certificates"

CREDENTIALS_BY_STATUS = {
    "usable": Credentials(),
    "certificate is not valid until": Credentials(days=(2, 367)),
    "certificate expired at": Credentials(days=(-8, -1)),
    "CA certificate is not valid until": Credentials(ca_days=(1, 3000)),
    "CA certificate expired at": Credentials(ca_days=(-999, -1)),
    "stir.pem starts with a CA certificate": Credentials(is_ca=True),
    "public key is not ECDSA P-256": Credentials(curve=ec.SECP384R1),
    "key usage lacks digitalSignature": Credentials(permits_signing=False),
    "TNAuthList is missing": Credentials(tn_auth_list=b""),
    "TNAuthList is malformed": Credentials(tn_auth_list=b"\x30\x00"),
    "stir.pem does not end with a CA certificate": Credentials(includes_ca=False),
    "invalid chain: certificate signature failure": Credentials(ca_matches=False),
    "stir.key does not match the certificate": Credentials(key_matches=False),
    "stir.key is not an unencrypted ECDSA key": Credentials(passphrase=b"secret"),
}


def inspect(directory: Path, time: str = "now") -> dict[str, str]:
    """Returns the measurements, without their common prefix."""
    output = subprocess.check_output([PROGRAM, time], cwd=directory, text=True)
    return dict(line.removeprefix("value.stir_").split("=", 1) for line in output.splitlines())


@pytest.mark.parametrize("status", CREDENTIALS_BY_STATUS)
def test_the_status_explains_why_a_certificate_cannot_sign(tmp_path: Path, status: str) -> None:
    CREDENTIALS_BY_STATUS[status].install(tmp_path)
    assert inspect(tmp_path)["certificate"].startswith(status)


@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("stir.pem", "certificate 1 in stir.pem is malformed"),
        ("stir-roots.pem", "invalid chain: cannot load the trusted certificates"),
        ("stir.crl", "cannot read stir.crl"),
    ],
)
def test_a_truncated_file_is_reported(tmp_path: Path, name: str, status: str) -> None:
    Credentials().install(tmp_path)
    tmp_path.joinpath(name).write_text("-----BEGIN CERTIFICATE-----\nMIIC")
    assert inspect(tmp_path)["certificate"] == status


def test_a_ca_that_expires_first_advances_the_deadlines(tmp_path: Path) -> None:
    Credentials(days=(0, 100), ca_days=(-999, 30)).install(tmp_path)
    values = inspect(tmp_path)
    for name, days in (("renewal_deadline", 10), ("certificate_end", 30)):
        time_left = datetime.fromisoformat(values[name]) - datetime.now(UTC)
        assert round(time_left / timedelta(days=1)) == days


def test_the_chain_must_lead_to_an_approved_root(tmp_path: Path) -> None:
    Credentials().install(tmp_path)
    shutil.copy(tmp_path / "ca.pem", tmp_path / "stir-roots.pem")
    assert inspect(tmp_path)["certificate"] == "usable"

    Credentials().install(tmp_path)
    assert inspect(tmp_path)["certificate"].startswith("invalid chain")


@pytest.mark.parametrize(
    ("entries", "days_left", "status"),
    [
        ({7: CA_NAME, LEAF_SERIAL: "Another CA"}, 1, "usable"),
        ({7: CA_NAME, LEAF_SERIAL: None}, 1, "certificate 1 in stir.pem is revoked"),
        ({CA_SERIAL: CA_NAME, 7: "Another CA"}, 1, "certificate 2 in stir.pem is revoked"),
        ({}, -1, "revocation status is unknown: stir.crl is out of date"),
    ],
)
def test_revocations_match_by_issuer_and_serial_number(
    tmp_path: Path, entries: dict[int, str | None], days_left: int, status: str
) -> None:
    Credentials().install(tmp_path)
    tmp_path.joinpath("stir.crl").write_bytes(create_crl(entries, days_left))
    assert inspect(tmp_path)["certificate"] == status


def test_an_entry_without_an_issuer_belongs_to_the_crl_signer(tmp_path: Path) -> None:
    Credentials().install(tmp_path)
    tmp_path.joinpath("stir.crl").write_bytes(create_crl({LEAF_SERIAL: None}, 1, signer=CA_NAME))
    assert inspect(tmp_path)["certificate"] == "certificate 1 in stir.pem is revoked"


def test_a_real_30_day_certificate_lacks_only_its_private_key(tmp_path: Path) -> None:
    """The key is checked last, so this chain passes every other check from the second of its issuance."""
    shutil.copy(REAL_CERTIFICATES / "transnexus.pem", tmp_path / "stir.pem")
    assert inspect(tmp_path, "2022-10-10T18:30:28Z") == {
        "certificate": "cannot read stir.key",
        "renewal_deadline": "2022-11-03T18:30:28Z",
        "certificate_end": "2022-11-09T18:30:27Z",
    }


def test_a_real_malformed_tn_auth_list_is_rejected(tmp_path: Path) -> None:
    """The report of November 2023 also finds no provider code in this certificate."""
    shutil.copy(REAL_CERTIFICATES / "telonium.pem", tmp_path / "stir.pem")
    assert inspect(tmp_path, "2023-11-28")["certificate"] == "TNAuthList is malformed"
