"""Takes the secrets that come with a configuration, before it is put in force."""

from __future__ import annotations

import json

from souverix.node.errors import StateUnavailable
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.work.components import Components
from souverix.trust.secret_messages import MAX_SECRET_BYTES, MAX_SECRETS, declared_secrets
from souverix.trust.secret_values import id_of, key_name_of, secrets_in
from souverix.v1.command_pb2 import ApplyConfig


class SentSecrets:
    """The secrets of the request that a node is working on."""

    def __init__(self, store: ConfigurationStore, components: Components) -> None:
        self._store, self._components = store, components
        #: Why a secret is not here, by its text.
        self._missing: dict[str, str] = {}

    def take(self, request: ApplyConfig) -> None:
        """Stores the secrets of a request, so that the node needs no controller to go back. Raises StateUnavailable."""
        sent, self._missing = {}, {}
        for names, text in declared_secrets(request):
            secret_id = id_of(text)
            own = request.secrets.get(secret_id) if key_name_of(text) else text
            if own and secret_id not in request.withheld_secrets:
                sent[secret_id] = names, own
            else:
                self._missing[text] = request.withheld_secrets.get(secret_id) or (
                    f"the controller has not sent the secret {'.'.join(names)}: it must be upgraded, or this node has "
                    f"more than {MAX_SECRETS} secrets, or more than {MAX_SECRET_BYTES // 1024} KiB of them"
                )
        try:
            self._store.secrets.keep(sent, self._in_use)
        except OSError as error:
            raise StateUnavailable(f"the secrets cannot be stored: {error}") from error

    def why_missing(self, config: str) -> str:
        """Why a configuration of the request, in JSON, lacks a secret; empty if it has all."""
        declared = secrets_in(json.loads(config)) if config and self._missing else ()
        return next((self._missing[text] for _, text in declared if text in self._missing), "")

    def _in_use(self) -> list[str]:
        return [*self._store.declared(), *self._components.configurations_in_use()]
