"""X.509 path validation (RFC 5280 section 6) for TLS identities, TPM endorsement keys and release signers.

A caller supplies a parser, which returns a subclass of `certificates.Certificate`, and a `paths.Purpose`.

The verifier in `cryptography` cannot replace this package. It rejects Ed25519 chains, the `_nodes` label in our DNS
names, and the many TPM certificates that are not strict DER. The tests compare the two on chains that both support.
"""
