"""Lets a running agent enroll by its TPM: after the TPM was cleared or replaced, and to finish a move of its keys."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.joining import PendingApproval, Sign
from souverix.node.link.signing import KEYS_LOST, with_key
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.tpm.errors import TpmError
from souverix.trust.channels import signing_channels
from souverix.trust.errors import TrustError

POLL_S = 30.0
"""Pause between two looks, in seconds. It doubles while the agent asks in vain, up to `MAX_PAUSE_S`."""

MAX_PAUSE_S = 240.0

MAX_SIGNING_CHANNELS = 1000
"""The agent restarts after so many channels with a key in a TPM, because gRPC loses some 2 kB of memory with each."""


@dataclass(eq=False)
class TpmWatch:
    """Watches the keys of one agent.

    `enrollment` are the addresses of the enrollment listeners. `refused` is called if a controller refuses.
    """

    settings: Settings
    certificate: AgentCertificate
    enrollment: Sequence[str]
    sign_as_agent: Sign
    run_id: str
    refused: Callable[[], None]
    restart: Callable[[], None]

    def __post_init__(self) -> None:
        self._log = EventLog(self.certificate.identity.name)
        self._pending_file = self.certificate.files.key.with_name(TPM_KEYS_FILE)

    async def run(self) -> None:
        """Watches until it is cancelled."""
        pause_s = POLL_S
        while signing_channels() < MAX_SIGNING_CHANNELS:
            is_settled = True
            try:
                if await self._has_lost_keys() or self._pending_file.exists():
                    is_settled = False
                    is_settled = await self._enroll()
            except (JoinRefused, JoinUnavailable, TrustError, OSError) as error:
                self._log.error("tpm_enrollment_failed", cause=error)
                if isinstance(error, JoinRefused):
                    self.refused()
            await asyncio.sleep(POLL_S if is_settled else pause_s)
            pause_s = POLL_S if is_settled else min(2 * pause_s, MAX_PAUSE_S)
        self._log.info("agent_restarts", cause="to free the memory of its closed connections")
        self.restart()

    async def _has_lost_keys(self) -> bool:
        own = self.certificate.current()
        # Also while linked: an open link outlives its key.
        if own.tpm_keys is None:
            return False
        try:
            await with_key(own, own.tpm_keys.check)
        except TpmError as error:
            self._log.error("tpm_unusable", cause=error)
            return isinstance(error, KEYS_LOST)
        return False

    async def _enroll(self) -> bool:
        """Asks once. Returns whether nothing is left to do."""
        # Imported here, so that an agent without a TPM does not have it in its memory.
        from souverix.node.link.tpm_enrolling import TpmEnrollment, only_enrollment, stored_keys

        if not self.enrollment:
            raise JoinUnavailable("name the enrollment listener (--enrollment HOST:PORT)")
        before = self.certificate.current()
        with only_enrollment(self._pending_file.parent):
            keys = stored_keys(self._pending_file) or before.tpm_keys
            if keys is None or self.certificate.current() != before:
                return True  # A command was faster.
            outcome = await TpmEnrollment(
                tpm=keys.tpm,
                settings=self.settings,
                paths=self.certificate.files,
                addresses=self.enrollment,
                trust=before,
                sign_as_agent=self.sign_as_agent,
                run=self.run_id,
            ).ask()
            if isinstance(outcome, PendingApproval):
                self._log.warning("tpm_waits_for_approval", detail=outcome.message)
                return False
            self.certificate.replace(outcome)
            self._pending_file.unlink(missing_ok=True)
        self._log.info("tpm_enrolled")
        return True
