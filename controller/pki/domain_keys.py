"""The private keys that decrypt domain secrets.

A controller derives its own keys from a random seed in the shared key store, so a backup can also restore keys that
were created after it was taken. The keys of ancestor domains are stored in the event log, wrapped for this controller.
"""

import hashlib
import json
import secrets
from collections.abc import Iterator
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from controller.config.sections import ControllerSection
from controller.fleet.secret_keys import (
    MAX_EXCLUSION_DIGESTS,
    compute_exclusion_digests,
    compute_revocation_digest,
    count_exclusions,
    get_key_names,
    get_lost_names,
    key_epoch,
    published_key,
    replaced_key_names,
    wrapped_key,
)
from controller.pki.key_store import KeyStore
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import WrappedSecretKey
from souverix.trust.secret_values import encryption_key_id, hpke_suite, parse_key_domain
from souverix.v1.secret_pb2 import SecretKey

_SEED_PREFIX = "secret-seed/"
_WRAP_INFO = b"souverix.wrapped-key.v1"
_DOMAIN_KEY = "souverix.domain-key.v1\0"
_CONTROLLER_KEY = "souverix.controller-key.v1"


class DomainKeys:
    """The secret decryption keys available to one replica."""

    def __init__(self, store: KeyStore, state: FederationState, identity: ControllerSection) -> None:
        self._store, self._state, self._identity = store, state, identity

    @property
    def seed_entry(self) -> str:
        """The name of the key store entry from which new keys are derived. The name changes after a revocation."""
        controller = self._identity.id
        return seed_entry_name(controller, self._state.validity.restrictions.revoked_incarnation(controller))

    @property
    def seeds(self) -> list[bytes]:
        """The current seed and all previous seeds."""
        return [seed for name, seed in self._store.shared.entries.items() if is_seed_entry(name)]

    @property
    def is_seed_outdated(self) -> bool:
        """Whether all seeds date from before the controller was last revoked or moved."""
        return bool(self.seeds) and self._store.get(self.seed_entry) is None

    def derive_public_key(self, domain: str) -> SecretKey:
        """Derives the current public key for a domain's secrets. The key store must contain `seed_entry`.

        The key is derived from the set of excluded controllers, so it changes whenever a descendant is excluded or an
        ancestor is revoked. A restored log may be missing an exclusion, so keys that have been rotated out are
        never reused.
        """
        seed, state = self._store.shared.entries[self.seed_entry], self._state
        excluded, epoch = count_exclusions(state, domain), key_epoch(state, domain)
        replaced_names = replaced_key_names(state, domain)
        revocation_digest = compute_revocation_digest(state, domain)
        salt = json.dumps([excluded, epoch], sort_keys=True) + revocation_digest.hex()
        while True:
            salt = hashlib.sha256(salt.encode()).hexdigest()[:16]
            key = _derive_key(seed, f"{_DOMAIN_KEY}{domain}/{salt}").public_key()
            name = f"{domain}/{salt}/{encryption_key_id(key)}"
            if name not in replaced_names:
                break
        return SecretKey(
            name=name,
            epoch=epoch,
            revocation_digest=revocation_digest,
            key={"public_key": key.public_bytes_raw()},
            controller_key=_derive_key(seed, _CONTROLLER_KEY).public_key().public_bytes_raw(),
            generation=sum(excluded.values()),
            exclusion_digests=sorted(compute_exclusion_digests(excluded))[:MAX_EXCLUSION_DIGESTS],
        )

    def find_private_key(self, name: str) -> X25519PrivateKey | None:
        """Returns the key with this name, or None if this controller does not have it."""
        key_id = name.rpartition("/")[2]
        return next((key for key in self._candidates(name) if encryption_key_id(key.public_key()) == key_id), None)

    def is_lost(self, name: str) -> bool:
        """Returns whether a key's seed has been lost by this controller, or according to the key's own controller."""
        domain = parse_key_domain(name)
        if domain in self._state.authority.find_domains_represented_by(self._identity.id):
            is_missing = name in get_key_names(self._state, domain)
        else:
            is_missing = name in get_lost_names(published_key(domain).read(self._state) or SecretKey())
        return is_missing and self.find_private_key(name) is None

    def _candidates(self, name: str) -> Iterator[X25519PrivateKey]:
        """Yields the private keys that may match `name`: keys derived from local seeds, and keys wrapped for
        this controller.
        """
        for seed in self.seeds:
            yield _derive_key(seed, _DOMAIN_KEY + name.rpartition("/")[0])
            for write in self._state.siblings(wrapped_key(self._identity.domain, name)):
                controller_key = _derive_key(seed, _CONTROLLER_KEY)
                with suppress(InvalidTag, ValueError):  # Wrapped for a different seed.
                    raw = hpke_suite().decrypt(write.body().ciphertext, controller_key, _WRAP_INFO + name.encode())
                    yield X25519PrivateKey.from_private_bytes(raw)


def seed_entry_name(controller: str, revoked_incarnation: str = "") -> str:
    """Returns the key store entry name for a controller's seed. `revoked_incarnation` is empty if never revoked."""
    return f"{_SEED_PREFIX}{controller}/{revoked_incarnation or 0}"


def is_seed_entry(name: str) -> bool:
    """Returns whether a key store entry contains a seed."""
    return name.startswith(_SEED_PREFIX)


def new_seed() -> bytes:
    """Returns a random seed."""
    return secrets.token_hex(32).encode()


def wrap_key(name: str, key: X25519PrivateKey, controller_key: bytes) -> WrappedSecretKey:
    """Wraps the named key for another controller. Raises `ValueError` if `controller_key` is not a valid key."""
    recipient = X25519PublicKey.from_public_bytes(controller_key)
    ciphertext = hpke_suite().encrypt(key.private_bytes_raw(), recipient, _WRAP_INFO + name.encode())
    return WrappedSecretKey(controller_key=controller_key, ciphertext=ciphertext)


def _derive_key(seed: bytes, purpose: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(HKDF(SHA256(), 32, None, purpose.encode()).derive(seed))
