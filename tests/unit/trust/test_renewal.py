"""A renewal proof is bound to one key, nonce and request."""

from souverix.trust.ca import new_csr
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.renewal import is_valid_proof, sign
from tests.support.builders.certificates import CertificateTree


def test_proof_is_valid_only_for_its_key_nonce_and_request(certificate_tree: CertificateTree) -> None:
    old = certificate_tree.leaf("region-a", Kind.NODE, "n1").read()
    request, nonce = new_csr(new_tls_key()), bytes(range(32))
    proof = sign(old.key, nonce, request)
    assert is_valid_proof(old.leaf, nonce, request, proof)
    other = certificate_tree.leaf("region-a", Kind.NODE, "n1").read()
    assert not is_valid_proof(other.leaf, nonce, request, proof)
    assert not is_valid_proof(old.leaf, bytes(32), request, proof)
    assert not is_valid_proof(old.leaf, b"", request, proof)
    assert not is_valid_proof(old.leaf, nonce, new_csr(new_tls_key()), proof)
    assert not is_valid_proof(old.leaf, nonce, request, b"no signature")
    # The boundary between the nonce and the request cannot be shifted.
    assert not is_valid_proof(old.leaf, nonce + request[:1], request[1:], proof)
