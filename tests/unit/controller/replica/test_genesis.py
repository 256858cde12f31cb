from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_genesis
from federation.rules.root_key_rotation import genesis_message
from federation.state.state import FederationState
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2


def test_genesis_identifies_the_root_controller_and_is_signed_only_by_the_root_key() -> None:
    root, key = Ed25519Signer.generate(), Ed25519Signer.generate()
    genesis = create_genesis(root, key, "global-control", "global")
    assert genesis.authority.master_of_record == genesis.authority.controller == "global-control"
    assert genesis.authority.level == authority_pb2.AUTHORITY_LEVEL_GLOBAL
    assert genesis.key.public_key == key.public_key
    assert genesis.key.key_id == key.key_id
    verifier = Ed25519Verifier()
    assert verifier.verify(root.public_key, genesis_message(genesis), genesis.signature)
    assert not verifier.verify(key.public_key, genesis_message(genesis), genesis.signature)


def test_modified_genesis_is_invalid() -> None:
    root, key = Ed25519Signer.generate(), Ed25519Signer.generate()
    genesis = create_genesis(root, key, "global-control", "global")
    state = FederationState("global-control", Ed25519Verifier(), root.public_key)
    assert state.keys.roots.is_genesis_valid(genesis)
    genesis.authority.master_of_record = "somebody-else"
    assert not state.keys.roots.is_genesis_valid(genesis)
