"""Stores the secrets that are delivered with a configuration, before the configuration is applied.

On a TPM-backed node, it also restores secrets after a reboot, and removes them from disk when keys move to the TPM.
"""

import asyncio
import json
from collections.abc import Callable
from functools import partial

from souverix.agent.v1.action_pb2 import ResolvedConfig
from souverix.node.clock import wait_for_any
from souverix.node.errors import StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.work.components import Components
from souverix.tasks import first_done
from souverix.tpm.errors import TpmError
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.secret_messages import MAX_SECRET_BYTES, MAX_SECRETS, declared_secrets
from souverix.trust.secret_values import SecretPath, compute_secret_id, iter_secrets, parse_key_name

# Imported lazily to save memory on nodes without a TPM.
lazy from souverix.node.storage.tpm_secrets import TpmSecrets

CHECK_INTERVAL_S = 5.0
"""Interval for detecting key changes and for retrying a failed TPM."""


class ReceivedSecrets:
    """The secrets of the configuration request that the node is applying."""

    def __init__(
        self,
        store: ConfigurationStore,
        components: Components,
        credentials: Callable[[], Credentials] | None = None,
        secrets_directory: str = "",
    ) -> None:
        self._credentials, self._secrets_directory = credentials, secrets_directory
        self._state_dir = store.secrets.state_dir
        #: Decryption errors, keyed by secret ID.
        self._errors: dict[str, Exception] = {}
        self._problem = ""
        self._store, self._components = store, components
        #: Why each missing secret is unavailable, keyed by its ciphertext in the configuration.
        self._missing: dict[str, str] = {}

    @property
    def has_decryption_errors(self) -> bool:
        """Whether any secret failed to decrypt, for example because the TPM key changed after it was sent."""
        return bool(self._errors)

    async def run(self, stop: asyncio.Event, report: Callable[[], None]) -> None:
        """Calls `restore` periodically until `stop` is set, and `report` whenever a document was restored."""
        while self._credentials is not None and not stop.is_set():
            await wait_for_any(stop, timeout_s=CHECK_INTERVAL_S)
            if await first_done(stop.wait(), self.restore()) and not stop.is_set():
                report()

    async def restore(self) -> bool:
        """Restores the local keys and configuration documents to tmpfs. Returns whether a document was written."""
        secrets = self._store.secrets
        try:
            if (tpm := self._tpm()) is None:
                if self._credentials is not None and secrets.is_in_tpm:
                    self._record_problem(
                        "the secrets are protected by a TPM, but the certificate has a file-based key that no "
                        "controller has accepted yet; if this persists, restore the TPM-backed certificate"
                    )
                return False
            await tpm.device.run(partial(tpm.prepare, is_needed=secrets.has_secrets))
        except (OSError, TrustError, TpmError) as error:
            self._record_problem(error)
            return False
        self._problem = ""
        return secrets.has_secrets and self._store.restore()

    def _record_problem(self, cause: Exception | str) -> None:
        if str(cause) != self._problem:
            EventLog().error("secrets_key_unavailable", cause=cause)
        self._problem = str(cause)

    async def receive(self, request: ResolvedConfig) -> None:
        """Stores a request's secrets locally, so that a rollback needs no controller. Raises StateUnavailable."""
        received_secrets: dict[str, tuple[SecretPath, str]] = {}
        self._missing, self._errors = {}, {}
        secret_entries = declared_secrets(request)
        for field_path, text in secret_entries:
            secret_id = compute_secret_id(text)
            node_ciphertext = request.secrets.get(secret_id) if parse_key_name(text) else text
            if node_ciphertext and secret_id not in request.withheld_secrets:
                received_secrets[secret_id] = field_path, node_ciphertext
            else:
                self._missing[text] = request.withheld_secrets.get(secret_id) or (
                    f"the controller did not send secret {'.'.join(field_path)}: this node exceeds the "
                    f"limit of {MAX_SECRETS} secrets or {MAX_SECRET_BYTES // 1024} KiB in total"
                )
        if received_secrets and (tpm := self._tpm()):
            try:
                received_secrets, errors = await tpm.device.run(partial(tpm.reencrypt_for_local_key, received_secrets))
            except TpmError as error:  # The TPM's request queue is full.
                raise StateUnavailable(str(error)) from error
            self._missing |= {
                ciphertext: str(errors[compute_secret_id(ciphertext)])
                for _, ciphertext in secret_entries
                if compute_secret_id(ciphertext) in errors
            }
            self._errors = errors
        try:
            self._store.secrets.store(received_secrets, self._configurations_in_use)
        except OSError as error:
            raise StateUnavailable(f"failed to store the secrets: {error}") from error

    def find_missing_reason(self, config: str) -> str:
        """Returns why a secret in a JSON configuration is missing, or an empty string if all are available."""
        config_secrets = iter_secrets(json.loads(config)) if config and self._missing else ()
        return next((self._missing[text] for _, text in config_secrets if text in self._missing), "")

    def _tpm(self) -> TpmSecrets | None:
        keys = self._credentials().tpm_keys if self._credentials else None
        if keys is None:
            return None
        return TpmSecrets(self._state_dir, self._secrets_directory, keys.secrets)

    def _configurations_in_use(self) -> list[str]:
        return [*self._store.read_declared(), *self._components.configurations_in_use()]
