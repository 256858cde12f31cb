"""Creates a federation's signed genesis record. Only the operator has the root key."""

from __future__ import annotations

from controller.pki.signing import Ed25519Signer
from federation.rules.root_succession import genesis_message
from federation.writes.domains import FIRST_TERM
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2


def create_genesis(
    root: Ed25519Signer, key: Ed25519Signer, controller: str, domain: str
) -> facts_pb2.Genesis:
    """Creates the federation's first record, signed with the root key.

    The record assigns the root `domain` to `controller`, and authorizes `key` as the controller's signing key.
    """
    genesis = facts_pb2.Genesis(
        domain=domain,
        authority=authority_pb2.AuthorityRecord(
            domain=domain,
            level=authority_pb2.AUTHORITY_LEVEL_GLOBAL,
            master_of_record=controller,
            controller=controller,
            term=FIRST_TERM,
            since=[FIRST_TERM],
            autonomy=authority_pb2.Autonomy(
                can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True
            ),
            reason="genesis",
        ),
        key=facts_pb2.KeyGrant(
            controller=controller,
            domain=domain,
            key_id=key.key_id,
            public_key=key.public_key,
        ),
    )
    genesis.signature = root.sign(genesis_message(genesis))
    return genesis
