#!/bin/sh
# The X.509 verifier of cryptography applies an intermediate CA's name constraints to that CA's own alternative names.
#
# RFC 5280 section 4.2.1.10 applies name constraints only to subsequent certificates in the path, and so does OpenSSL.
# cryptography 50.0.2 rejects a valid chain whose intermediate CA is named ca.example and may certify only fleet.example.
# The workaround is to omit the CA's alternative name.
#
# Needs python3 with venv, OpenSSL 3 and a package index. Fails if the behaviour has changed.
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check cryptography==50.0.2

for key in root ca leaf; do
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out $key.key
done
issue_ca() {
    openssl req -x509 -addext keyUsage=critical,keyCertSign "$@"
}
issue_intermediate() {
    issue_ca -key ca.key -subj /CN=ca -CA root.pem -CAkey root.key \
        -addext 'nameConstraints=critical,permitted;DNS:fleet.example' "$@"
}
issue_ca -key root.key -subj /CN=root -out root.pem
issue_intermediate -out unnamed.pem
issue_intermediate -out named.pem -addext subjectAltName=DNS:ca.example
openssl req -x509 -key leaf.key -subj /CN=leaf -CA named.pem -CAkey ca.key -out leaf.pem \
    -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth -addext subjectAltName=DNS:a.fleet.example
openssl verify -x509_strict -CAfile root.pem -untrusted named.pem leaf.pem

venv/bin/python - <<'EOF'
from pathlib import Path

from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

root, unnamed, named, leaf = (
    x509.load_pem_x509_certificate(Path(f"{name}.pem").read_bytes()) for name in ("root", "unnamed", "named", "leaf")
)
verifier = PolicyBuilder().store(Store([root])).build_client_verifier()
verifier.verify(leaf, [unnamed])
try:
    verifier.verify(leaf, [named])
except VerificationError as error:
    assert "name constraints" in str(error), error
    print(f"as found: {error}")
else:
    raise SystemExit("cryptography now accepts the chain")
EOF
