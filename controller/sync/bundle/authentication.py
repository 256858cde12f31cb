"""Decides whether the key that signed a bundle is trusted. `federation.rules.key_proofs` explains the design."""

import asyncio
from functools import partial
from typing import BinaryIO

from controller.config.sections import ParentSection
from federation.events.chain import compute_key_id
from federation.rules.key_proofs import KeyName, KeyProof
from federation.state.lockout import VOIDED_REVOCATION_ADVICE
from federation.state.state import FederationState
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.reader import BundleReader, UnverifiedBundle
from souverix.internal.v1.records_pb2 import Genesis


class VoidEndorsement(InvalidBundle):
    """Only a revoked key of this controller vouches for the exporter, which claims to serve `domain`."""

    def __init__(self, domain: str, message: str) -> None:
        super().__init__(BundleErrorReason.KEY_REVOKED, message)
        self.domain = domain


async def open_bundle(file: BinaryIO, state: FederationState, parent: ParentSection | None) -> BundleReader:
    """Opens a bundle whose signing key chains to a key in `state`, the configured key of `parent`, or the root key.

    Raises `InvalidBundle`, `OSError`.
    """
    bundle = await asyncio.to_thread(UnverifiedBundle, file)
    find_public_key = partial(_find_public_key, state, parent)
    new_keys = _read_new_root_key(state, bundle.genesis)
    proof = bundle.get_key_proof(lambda key: key in new_keys or bool(find_public_key(key)))
    anchor_key = new_keys.get(proof.anchor) or find_public_key(proof.anchor)
    # The signature is checked first, so that a forgery that names a former key cannot pass for an outdated bundle.
    reader = await asyncio.to_thread(bundle.open, proof, anchor_key)
    _check_trusted(state, proof, reader.manifest.exporter_domain, is_new_root_key=proof.anchor in new_keys)
    return reader


def _read_new_root_key(state: FederationState, genesis: Genesis | None) -> dict[KeyName, bytes]:
    """Returns the key that a valid genesis grants, by name, unless that key is already known or revoked."""
    if genesis is None:
        return {}
    key = genesis.key
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(key.controller)
    if (
        key.domain in state.keys.find_domains_of_key(key.controller, key.key_id)
        or key.first_incarnation < revoked_incarnation
        or not state.keys.roots.is_genesis_valid(genesis)
    ):
        return {}
    return {KeyName(key.controller, key.domain, key.key_id): key.public_key}


def _find_public_key(state: FederationState, parent: ParentSection | None, key: KeyName) -> bytes:
    """Returns the public key with this name, or b"" if it is unknown."""
    # Check the domain too, because any controller can grant a key under another controller's ID in its own subtree.
    if key.domain in state.keys.find_domains_of_key(key.controller, key.key_id):
        return state.keys.public_key(key.controller, key.key_id) or b""
    if parent is None or key.controller != parent.controller:
        return b""
    # The configured key has no domain, so make sure that it cannot impersonate an ancestor of the parent.
    if (domains := state.keys.list_granted_domains(key.controller)) and key.domain not in domains:
        return b""
    configured_key = bytes.fromhex(parent.public_key)
    return configured_key if compute_key_id(configured_key) == key.key_id else b""


def _check_trusted(state: FederationState, proof: KeyProof, exporter_domain: str, *, is_new_root_key: bool) -> None:
    """Raises `InvalidBundle` if the key chain starts at a revoked key or contains an unauthorized endorsement."""
    controller, domain, key_id = proof.anchor
    upstream = state.authority.list_upstream_controllers(state.controller)
    if not is_new_root_key and state.keys.is_revoked(controller, domain, key_id, state.authority):
        message = f"the bundle relies on key {key_id} of {controller}, which is revoked"
        if controller == state.controller and exporter_domain != domain:
            raise VoidEndorsement(exporter_domain, message)
        advice = f"; {VOIDED_REVOCATION_ADVICE}" if controller in upstream else ""
        raise InvalidBundle(BundleErrorReason.KEY_REVOKED, message + advice)
    if state.keys.is_retired(controller, domain, key_id):
        raise InvalidBundle(
            BundleErrorReason.KEY_REVOKED,
            f"the bundle relies on key {key_id} of {controller}, which has been changed; export a new bundle",
        )
    if not proof.is_authorized(state.authority):
        raise InvalidBundle(
            BundleErrorReason.KEY_UNKNOWN,
            "the bundle's key is endorsed by a controller that is not known to be upstream of the exporter",
        )
