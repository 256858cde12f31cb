"""Re-enrolls a running agent after its TPM was cleared or replaced, or to finish a switch to TPM keys."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.joining import PendingApproval, Sign
from souverix.node.link.signing import KEY_LOSS_ERRORS, run_with_key
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.tpm.errors import TpmError
from souverix.trust.channels import tpm_channel_count
from souverix.trust.errors import TrustError

# Imported lazily to save memory in agents without a TPM.
lazy from souverix.node.link.tpm_enrollment import TpmEnrollment, lock_enrollment, read_pending_keys

POLL_S = 30.0
"""Poll interval in seconds. It doubles after each unsuccessful enrollment attempt, up to `MAX_PAUSE_S`."""

MAX_PAUSE_S = 240.0

MAX_SIGNING_CHANNELS = 1000
"""Number of TPM-backed channels after which the agent restarts, because gRPC leaks about 2 kB for each."""


@dataclass(eq=False)
class TpmWatch:
    """Monitors an agent's TPM keys.

    `enrollment` lists the enrollment listener addresses. `on_rejected` is called when a controller rejects a request.
    """

    settings: Settings
    certificate: AgentCertificate
    enrollment: Sequence[str]
    sign_as_agent: Sign
    agent_instance_id: str
    on_rejected: Callable[[], None]
    restart: Callable[[], None]

    def __post_init__(self) -> None:
        self._log = EventLog(self.certificate.identity.name)
        self._pending_file = self.certificate.files.key.with_name(TPM_KEYS_FILE)

    async def run(self) -> None:
        """Monitors the keys until cancelled."""
        pause_s = POLL_S
        while tpm_channel_count() < MAX_SIGNING_CHANNELS:
            is_done = True
            try:
                if await self._has_lost_keys() or self._pending_file.exists():
                    is_done = False
                    is_done = await self._enroll()
            except (JoinRejected, JoinUnavailable, TrustError, OSError) as error:
                self._log.error("tpm_enrollment_failed", cause=error)
                if isinstance(error, JoinRejected):
                    self.on_rejected()
            await asyncio.sleep(POLL_S if is_done else pause_s)
            pause_s = POLL_S if is_done else min(2 * pause_s, MAX_PAUSE_S)
        self._log.info("agent_restarting", cause="reclaiming memory leaked by closed TPM-backed connections")
        self.restart()

    async def _has_lost_keys(self) -> bool:
        credentials = self.certificate.current()
        # Check even while connected, because an established TLS connection keeps working after its key is lost.
        if credentials.tpm_keys is None:
            return False
        try:
            await run_with_key(credentials, credentials.tpm_keys.check)
        except TpmError as error:
            self._log.error("tpm_unusable", cause=error)
            return isinstance(error, KEY_LOSS_ERRORS)
        return False

    async def _enroll(self) -> bool:
        """Makes one enrollment attempt. Returns False if approval is still pending."""
        if not self.enrollment:
            raise JoinUnavailable("no enrollment listener is configured; set --enrollment HOST:PORT")
        old_credentials = self.certificate.current()
        with lock_enrollment(self._pending_file.parent):
            keys = read_pending_keys(self._pending_file) or old_credentials.tpm_keys
            if keys is None or self.certificate.current() != old_credentials:
                return True  # A CLI command has already completed the enrollment.
            outcome = await TpmEnrollment(
                tpm=keys.tpm,
                settings=self.settings,
                paths=self.certificate.files,
                addresses=self.enrollment,
                trust=old_credentials,
                sign_as_agent=self.sign_as_agent,
                agent_instance_id=self.agent_instance_id,
            ).request_certificate()
            if isinstance(outcome, PendingApproval):
                self._log.warning("tpm_approval_pending", detail=outcome.message)
                return False
            self.certificate.replace(outcome)
            self._pending_file.unlink(missing_ok=True)
        self._log.info("tpm_enrolled")
        return True
