"""Tests the PKCS#11 signing queue, and the proof of key possession that a new replica gets instead of the key."""

from datetime import UTC, datetime

import pytest

from controller.install.replica import check_key_possession
from controller.pki.signing_queue import SigningQueue
from souverix.formats.backup.layout import ORIGIN_LABEL, ORIGIN_PROOF
from souverix.join.errors import JoinRejected
from souverix.pkcs11.keys import read_ca_key
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.keys import new_tls_key, sign_with_tls_key


def test_signing_outside_issuer_submit_is_an_error() -> None:
    with pytest.raises(RuntimeError, match=r"Issuer\.submit"):
        SigningQueue().get_signature(bytes)


def test_pkcs11_uri_alone_does_not_prove_key_possession() -> None:
    real = new_root(new_tls_key(), "fleet.example", "global", datetime.now(UTC))
    uri = b"pkcs11:token=a;object=b?module-path=/m.so"
    named = IssuingCa(read_ca_key(uri, None, real.key.public_key()), real.certificates)
    proof = {ORIGIN_PROOF: sign_with_tls_key(real.key, ORIGIN_LABEL + b"r2")}
    check_key_possession(named, proof, b"r2")
    for files in ({}, proof):
        with pytest.raises(JoinRejected):
            check_key_possession(named, files, b"r3")
