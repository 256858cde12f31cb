"""Re-encrypts the domain secrets in a node's configuration to that node's key. The results are never written to the
log.
"""

from functools import lru_cache
from typing import Protocol

from controller.config.moves import read_moves
from controller.config.sections import ControllerSection
from controller.pki.domain_keys import DomainKeys
from controller.pki.key_store import KeyStore
from federation.state.state import FederationState
from souverix.agent.v1.action_pb2 import ResolvedConfig
from souverix.trust.documents import Json
from souverix.trust.errors import SecretUnreadable
from souverix.trust.secret_messages import MAX_SECRET_BYTES, MAX_SECRETS, declared_secrets
from souverix.trust.secret_values import (
    SecretPath,
    compute_secret_id,
    decode_public_key,
    decrypt_secrets,
    encrypt_secret,
    parse_key_domain,
    parse_key_name,
)

#: Maximum length of the reason for withholding a secret. The reason includes a field path of arbitrary length.
MAX_REASON_CHARS = 500


class SecretRecipient(Protocol):
    """A connected node's domain and public encryption key."""

    domain: str
    encryption_key: bytes


class SecretDelivery:
    """Prepares secrets for delivery to the nodes connected to this replica."""

    def __init__(self, store: KeyStore, state: FederationState, identity: ControllerSection) -> None:
        self._state, self._identity = state, identity
        self._keys = DomainKeys(store, state, identity)
        #: Secrets encrypted for the site's former domains remain usable after a move.
        self._former_domains = {move.source for move in read_moves(self._identity.data_dir)}
        # Cached because many nodes receive the same secrets.
        self._decrypt_cached = lru_cache(MAX_SECRETS)(self._decrypt)

    def add_to(self, config: ResolvedConfig, link: SecretRecipient) -> None:
        """Populates `config.secrets` and `config.withheld_secrets` for the node on `link`."""
        secrets = [
            (secret_path, ciphertext)
            for secret_path, ciphertext in declared_secrets(config)
            if parse_key_name(ciphertext)
        ]
        if len(secrets) > MAX_SECRETS or sum(len(ciphertext) for _, ciphertext in secrets) > MAX_SECRET_BYTES:
            return
        for secret_path, ciphertext in secrets:
            try:
                config.secrets[compute_secret_id(ciphertext)] = self._reencrypt_for_node(ciphertext, secret_path, link)
            except SecretUnreadable as error:
                config.withheld_secrets[compute_secret_id(ciphertext)] = str(error)[-MAX_REASON_CHARS:]

    def _reencrypt_for_node(self, ciphertext: str, secret_path: SecretPath, link: SecretRecipient) -> str:
        domain, field_path = parse_key_domain(parse_key_name(ciphertext)), ".".join(secret_path)
        if not (self._state.authority.is_within(link.domain, domain) or domain in self._former_domains):
            raise SecretUnreadable(
                f"secret {field_path} is encrypted for domain {domain}, but this node is in domain "
                f"{link.domain}; set the secret again for the node's domain"
            )
        value = self._decrypt_cached(ciphertext, secret_path)
        try:
            return encrypt_secret(value, decode_public_key(link.encryption_key), secret_path)
        except ValueError as error:
            raise SecretUnreadable(
                f"cannot encrypt secret {field_path} for this node because its agent has no usable "
                "encryption key; check the agent's logs"
            ) from error

    def _decrypt(self, ciphertext: str, secret_path: SecretPath) -> Json:
        key_name = parse_key_name(ciphertext)
        key = self._keys.find_private_key(key_name)
        if key is None:
            raise SecretUnreadable(
                f"controller {self._identity.id} does not have key {key_name} to decrypt secret "
                f"{'.'.join(secret_path)}; sync it with the controller of {parse_key_domain(key_name)}, or set the "
                "secret again if that controller has lost the key"
            )
        return decrypt_secrets(ciphertext, key, secret_path)
