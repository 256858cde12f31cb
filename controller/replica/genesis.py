"""Creates a federation's signed genesis records. Only the operator has the root key."""

from collections.abc import Sequence

from controller.pki.signing import Ed25519Signer
from federation.events.chain import compute_key_id
from federation.events.incarnations import FIRST_INCARNATION, choose_generation
from federation.rules.root_key_rotation import RootSigner, genesis_message, list_genesis_hashes
from federation.writes.domains import FIRST_TERM
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, signing_key_pb2


def create_genesis(root: Ed25519Signer, key: Ed25519Signer, controller: str, domain: str) -> records_pb2.Genesis:
    """Creates the federation's first record, signed with the root key.

    The record assigns the root `domain` to `controller`, and authorizes `key` as the controller's signing key.
    """
    genesis = records_pb2.Genesis(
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
        key=records_pb2.KeyGrant(controller=controller, domain=domain, key_id=key.key_id, public_key=key.public_key),
    )
    genesis.signature = root.sign(genesis_message(genesis))
    return genesis


def create_later_genesis(
    root: RootSigner,
    public_key: bytes,
    previous: Sequence[records_pb2.Genesis],
    wall_ms: int,
    rotations: Sequence[signing_key_pb2.RootKeyRotation] = (),
    *,
    revokes_former_keys: bool,
) -> records_pb2.Genesis:
    """Grants a new signing key to the root controller. Only a replacement starts a new key generation.

    Args:
        root: The current root key.
        public_key: The controller's new raw public key.
        previous: At least one earlier genesis. The new generation is higher than theirs, even if the clock is wrong.
        wall_ms: The current time, in milliseconds since the epoch.
        rotations: The chain that leads to `root`, if the root key has been rotated.
        revokes_former_keys: True for a replacement, and False for a planned key change.
    """
    latest = max(previous, key=lambda each: (each.key.first_incarnation, len(each.previous_hashes)))
    last_generation = latest.key.first_incarnation or FIRST_INCARNATION
    genesis = records_pb2.Genesis(
        domain=latest.domain,
        authority=latest.authority,
        key=records_pb2.KeyGrant(
            controller=latest.key.controller,
            domain=latest.domain,
            key_id=compute_key_id(public_key),
            public_key=public_key,
        ),
        previous_hashes=list(dict.fromkeys(digest for prior in previous for digest in list_genesis_hashes(prior))),
        rotations=rotations,
        revokes_former_keys=revokes_former_keys,
    )
    if revokes_former_keys:
        genesis.key.first_incarnation = choose_generation(last_generation, wall_ms, public_key)
    else:
        genesis.key.first_incarnation = latest.key.first_incarnation
        genesis.key.replaced_key_ids.extend([*latest.key.replaced_key_ids, latest.key.key_id])
    genesis.signature = root.sign(genesis_message(genesis))
    return genesis
