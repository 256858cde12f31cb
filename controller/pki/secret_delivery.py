"""Encrypts the domains' secrets in a configuration anew for the node that gets it. Nothing of this is in the log."""

from __future__ import annotations

from functools import lru_cache
from typing import Protocol

from controller.config.moved import read_moves
from controller.config.sections import ControllerSection
from controller.pki.domain_keys import DomainKeys
from controller.pki.key_store import KeyStore
from federation.state.state import FederationState
from souverix.agent.v1.action_pb2 import ResolvedConfig
from souverix.trust.documents import Json
from souverix.trust.errors import SecretUnreadable
from souverix.trust.secret_messages import MAX_SECRET_BYTES, MAX_SECRETS, declared_secrets
from souverix.trust.secret_values import (
    Names,
    decrypted,
    domain_of,
    encrypted,
    id_of,
    key_name_of,
    public_key_in,
)

#: The longest reason, in characters. It names a field, which can have any length.
MAX_REASON = 500


class Link(Protocol):
    """The link of a node: its domain, and its public key for secrets."""

    domain: str
    encryption_key: bytes


class SecretDelivery:
    """The secrets that one replica delivers."""

    def __init__(
        self, store: KeyStore, state: FederationState, identity: ControllerSection
    ) -> None:
        self._state, self._me = state, identity
        self._keys = DomainKeys(store, state, identity)
        #: A site that has moved keeps its secrets.
        self._former_domains = {move.source for move in read_moves(self._me.data_dir)}
        # Many nodes get the same values.
        self._value = lru_cache(MAX_SECRETS)(self._decrypted)

    def add_to(self, apply: ResolvedConfig, link: Link) -> None:
        """Sets `secrets` and `withheld_secrets` for the node of a link."""
        declared = [(names, text) for names, text in declared_secrets(apply) if key_name_of(text)]
        if len(declared) > MAX_SECRETS or sum(len(text) for _, text in declared) > MAX_SECRET_BYTES:
            return
        for names, text in declared:
            try:
                apply.secrets[id_of(text)] = self._for_node(text, names, link)
            except SecretUnreadable as error:
                apply.withheld_secrets[id_of(text)] = str(error)[-MAX_REASON:]

    def _for_node(self, text: str, names: Names, link: Link) -> str:
        domain, place = domain_of(key_name_of(text)), ".".join(names)
        if not (
            self._state.authority.is_within(link.domain, domain) or domain in self._former_domains
        ):
            raise SecretUnreadable(
                f"the secret {place} is for the nodes of domain {domain}, and this node lives in {link.domain}: set it "
                "again there"
            )
        value = self._value(text, names)
        try:
            return encrypted(value, public_key_in(link.encryption_key), names)
        except ValueError as error:
            raise SecretUnreadable(
                f"the secret {place} cannot be encrypted for this node: its agent has no usable key; see its log"
            ) from error

    def _decrypted(self, text: str, names: Names) -> Json:
        name = key_name_of(text)
        key = self._keys.private(name)
        if key is None:
            raise SecretUnreadable(
                f"{self._me.id} lacks key {name} for the secret {'.'.join(names)}: let it sync with the controller of "
                f"{domain_of(name)}; if that has lost the key, set the secret again"
            )
        return decrypted(text, key, names)
