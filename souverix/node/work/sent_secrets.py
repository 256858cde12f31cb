"""Takes the secrets that come with a configuration, before it is put in force.

With keys in a TPM, it also brings the secrets back after a boot, and takes them off the disk after a move.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from souverix.agent.v1.action_pb2 import ResolvedConfig
from souverix.node.clock import wait_for_any
from souverix.node.errors import StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.work.components import Components
from souverix.tasks import first_done
from souverix.tpm.errors import TpmError
from souverix.trust.errors import SecretNotDelivered, TrustError
from souverix.trust.files import Credentials
from souverix.trust.secret_messages import MAX_SECRET_BYTES, MAX_SECRETS, declared_secrets
from souverix.trust.secret_values import SecretPath, compute_secret_id, iter_secrets, parse_key_name

if TYPE_CHECKING:
    from souverix.node.storage.tpm_secrets import TpmSecrets

CHECK_S = 5.0
"""Pause between two checks whether the node has other keys, and before a TPM that has failed is asked again."""

MAX_TPM_WAIT_S = 600.0
"""How long a command waits for the TPM. Later commands wait behind it."""

END_WAIT_S = 5.0
"""How long it still waits when the agent is stopped. Its unit kills it after 30 s."""


class SentSecrets:
    """The secrets of the request that a node is working on."""

    def __init__(
        self,
        store: ConfigurationStore,
        components: Components,
        credentials: Callable[[], Credentials] | None = None,
        secrets_directory: str = "",
    ) -> None:
        self._credentials, self._secrets_directory = credentials, secrets_directory
        self._state_dir = store.secrets.state_dir
        #: Why secrets of the request could not be decrypted, by id.
        self._errors: dict[str, Exception] = {}
        self._problem = ""
        self._stopped = asyncio.Event()
        self._store, self._components = store, components
        #: Why a secret is not here, by its text.
        self._missing: dict[str, str] = {}

    @property
    def was_undecrypted(self) -> bool:
        """Whether a secret of the request could not be decrypted. The TPM may have another key since it was sent."""
        return bool(self._errors)

    async def run(self, stop: asyncio.Event, report: Callable[[], None]) -> None:
        """Calls `restore` until `stop` is set, and `report` if that has changed something."""
        while self._credentials is not None and not stop.is_set():
            await wait_for_any(stop, timeout_s=CHECK_S)
            if await first_done(stop.wait(), self.restore()) and not stop.is_set():
                report()
        self._stopped.set()

    async def restore(self) -> bool:
        """Puts the local keys and the node's documents on tmpfs. Returns whether it wrote a document."""
        secrets = self._store.secrets
        try:
            if (tpm := self._tpm()) is None:
                if self._credentials is not None and secrets.is_in_tpm:
                    secrets.read_or_make_key()  # Its certificate has a key in a file now.
                return False
            await tpm.device.run(partial(tpm.prepare, is_needed=secrets.is_used))
        except (OSError, TrustError, TpmError) as error:
            if str(error) != self._problem:
                EventLog().error("secrets_key_unavailable", cause=error)
            self._problem = str(error)
            return False
        self._problem = ""
        return secrets.is_used and self._store.restore()

    async def wait_for(self, request: ResolvedConfig) -> None:
        """Like `take`, but outlasts a TPM that is gone for a while. Raises StateUnavailable."""
        await first_done(self._keep_trying(request), self._fail_at_end())

    async def _fail_at_end(self) -> None:
        await self._stopped.wait()
        await asyncio.sleep(END_WAIT_S)
        raise StateUnavailable("the agent was stopped while secrets waited for the TPM: try again")

    async def _keep_trying(self, request: ResolvedConfig) -> None:
        end_s = time.monotonic() + MAX_TPM_WAIT_S
        await self.take(request)
        while SecretNotDelivered in map(type, self._errors.values()) and time.monotonic() < end_s:
            await asyncio.sleep(CHECK_S)
            await self.take(request)

    async def take(self, request: ResolvedConfig) -> None:
        """Stores the secrets of a request, so that the node needs no controller to go back. Raises StateUnavailable."""
        sent: dict[str, tuple[SecretPath, str]] = {}
        self._missing, self._errors = {}, {}
        declared = declared_secrets(request)
        for names, text in declared:
            secret_id = compute_secret_id(text)
            own = request.secrets.get(secret_id) if parse_key_name(text) else text
            if own and secret_id not in request.withheld_secrets:
                sent[secret_id] = names, own
            else:
                self._missing[text] = request.withheld_secrets.get(secret_id) or (
                    f"the controller has not sent the secret {'.'.join(names)}: this node has "
                    f"more than {MAX_SECRETS} secrets, or more than {MAX_SECRET_BYTES // 1024} KiB of them"
                )
        if sent and (tpm := self._tpm()):
            try:
                sent, errors = await tpm.device.run(partial(tpm.for_local_key, sent))
            except TpmError as error:  # Too many calls wait.
                raise StateUnavailable(str(error)) from error
            self._missing |= {
                t: str(errors[compute_secret_id(t)])
                for _, t in declared
                if compute_secret_id(t) in errors
            }
            self._errors = errors
        try:
            self._store.secrets.keep(sent, self._in_use)
        except OSError as error:
            raise StateUnavailable(f"the secrets cannot be stored: {error}") from error

    def why_missing(self, config: str) -> str:
        """Why a configuration of the request, in JSON, lacks a secret; empty if it has all."""
        declared = iter_secrets(json.loads(config)) if config and self._missing else ()
        return next((self._missing[text] for _, text in declared if text in self._missing), "")

    def _tpm(self) -> TpmSecrets | None:
        keys = self._credentials().tpm_keys if self._credentials else None
        if keys is None:
            return None
        # Imported here, so that other nodes need no memory for it.
        from souverix.node.storage.tpm_secrets import TpmSecrets

        return TpmSecrets(self._state_dir, self._secrets_directory, keys.secrets)

    def _in_use(self) -> list[str]:
        return [*self._store.declared(), *self._components.configurations_in_use()]
