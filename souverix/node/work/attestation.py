"""Answers attestation challenges by measuring the host and signing the result with a file-based or TPM key.

Only the latest challenge is handled. The node link sends the statement when it can; docs/design/node-protocol.md
describes the signed format. The signature proves that a statement comes from the node, but a compromised host can still
lie. Only the PCRs in a TPM quote are independent of the host.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.agent.v1.nodelink_pb2 import AttestationChallenge, AttestationStatement
from souverix.node.clock import Clock, timestamp, wait_for_any
from souverix.node.errors import StateUnavailable
from souverix.node.host.inventory import Host
from souverix.node.host.measurements import UNREADABLE, Register, RegisterPart, measure_files, measure_text
from souverix.node.host.sbom import build_sbom_blob
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.work.components import Components
from souverix.tpm.errors import TpmError, TpmUnavailableError
from souverix.trust.agent_proofs import NOT_INSPECTED, SOFTWARE_SCHEME, Attester, statement_message
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import Credentials, write_file

# Imported lazily to save memory on nodes without a TPM.
lazy from souverix.node.work.tpm_quote import quote

KEY_FILE = "attestation.key"

#: Retry delays for an unavailable TPM. Their sum fits within a challenge's 30 s lifetime.
RETRY_DELAYS_S = (0.25, 0.5, 1, 2, 4, 8, 8)


def add_registers(statement: AttestationStatement, registers: Iterable[Register]) -> None:
    """Adds measurement registers and their events to a statement, sorted by register name."""
    for register in sorted(registers, key=lambda register: register.name):
        message = statement.registers.add(name=register.name, value=register.value)
        for part in register.parts:
            message.events.add(name=part.name, digest=part.digest)


def sign(key_file: Path, attester: Attester, statement: AttestationStatement) -> None:
    """Signs a statement with the file-based key, creating the key if needed. Raises StateUnavailable."""
    key = _load_or_create_key(key_file)
    statement.scheme = SOFTWARE_SCHEME
    statement.public_key = key.public_key().public_bytes_raw()
    statement.signature = key.sign(statement_message(statement, attester))


@dataclass(eq=False)
class Attestations:
    """Attests one node. `ready` is called with the nonce of each challenge whose statement is ready to be sent."""

    key_file: Path
    host: Host
    identity: AgentIdentity
    configuration: ConfigurationStore
    components: Components
    clock: Clock
    agent_instance_id: str
    settings: Settings
    credentials: Callable[[], Credentials] | None
    ready: Callable[[bytes], None]

    def __post_init__(self) -> None:
        self._log = EventLog(self.identity.node)
        self._challenge: tuple[str, AttestationChallenge] | None = None
        self._challenge_received = asyncio.Event()
        self._statement = AttestationStatement()
        #: Whether a challenge is waiting for its statement.
        self.is_working = False

    def receive_challenge(self, controller: str, challenge: AttestationChallenge) -> None:
        """Queues a controller's challenge, replacing any unanswered one."""
        self._challenge = (controller, challenge)
        self.is_working = True
        self._challenge_received.set()

    def statement(self, nonce: bytes) -> AttestationStatement | None:
        """Returns the statement for a challenge nonce, or None if it has been superseded."""
        return self._statement if self._statement.nonce == nonce else None

    async def run(self, stop: asyncio.Event) -> None:
        """Answers challenges until `stop` is set."""
        while not stop.is_set():
            await wait_for_any(stop, self._challenge_received, timeout_s=None)
            self._challenge_received.clear()
            challenge, self._challenge = self._challenge, None
            if challenge is None or stop.is_set():
                continue
            try:
                self._statement = await self._build_statement(*challenge, stop)
            except (StateUnavailable, TpmError) as error:
                self._log.error("attestation_failed", cause=error)
                continue
            finally:
                self.is_working = self._challenge is not None
            self.ready(self._statement.nonce)

    async def _build_statement(
        self, controller: str, challenge: AttestationChallenge, stop: asyncio.Event
    ) -> AttestationStatement:
        attester = Attester(controller, self.identity.node, self.identity.source, self.agent_instance_id)
        statement = AttestationStatement(nonce=challenge.nonce, time=timestamp(self.clock.wall_us()))
        # Read outside the worker thread, because the database may only be used from this thread.
        configuration = await self._measure_configuration()

        def measure() -> None:
            registers = [*self.host.registers(), configuration, self._measure_packages()]
            if self.settings.measured_files:
                registers.append(measure_files(self.settings.measured_files))
            add_registers(statement, registers)

        await asyncio.to_thread(measure)
        delays_s = list(RETRY_DELAYS_S)
        while True:
            try:
                await self._sign(attester, statement, challenge.boot_digest)
            except TpmUnavailableError:
                if not delays_s:
                    raise
                await wait_for_any(stop, self._challenge_received, timeout_s=delays_s.pop(0))
                if stop.is_set() or self._challenge_received.is_set():
                    raise
            else:
                return statement

    async def _sign(self, attester: Attester, statement: AttestationStatement, known_boot_digest: bytes) -> None:
        keys = self.credentials().tpm_keys if self.credentials else None
        if keys is None:
            await asyncio.to_thread(sign, self.key_file, attester, statement)
            return
        log_file = Path(self.settings.boot_log)
        await keys.tpm.run(partial(quote, keys.attestation, attester, statement, log_file, known_boot_digest))

    async def _measure_configuration(self) -> Register:
        """Returns an attestation register with the digest of each component's configuration, sorted by
        component name.
        """
        managed_configs = await self.components.configurations()
        parts = [
            RegisterPart(name, NOT_INSPECTED) if config is None else measure_text(name, config)
            for name, config in managed_configs.items()
            if config != ""
        ]
        parts += [
            RegisterPart(name, _digest_bytes(self.configuration.config_hash(name)) or UNREADABLE)
            for name in self.configuration.names
            if name not in managed_configs
        ]
        return Register("configuration", tuple(sorted(parts, key=lambda part: part.name)))

    def _measure_packages(self) -> Register:
        """Returns a register with the digest of the host's SBOM, except for the separately measured running kernel."""
        packages = replace(self.host.packages(), running_kernel="")
        sbom = build_sbom_blob(packages, self.host.inventory().os)
        digest = UNREADABLE if sbom is None else _digest_bytes(sbom.reference.digest)
        return Register("packages", (RegisterPart("sbom", digest),))


def _digest_bytes(digest: str) -> bytes:
    return bytes.fromhex(digest.removeprefix("sha256:"))


def _load_or_create_key(file: Path) -> Ed25519PrivateKey:
    """Loads the attestation key, or creates one that only its owner can read. Raises StateUnavailable."""
    try:
        if file.exists():
            return Ed25519PrivateKey.from_private_bytes(file.read_bytes())
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except (OSError, ValueError) as error:
        raise StateUnavailable(
            f"failed to load attestation key {file}: {error}; move the file away to generate a new "
            "key, which a domain-admin must then accept"
        ) from error
    key = Ed25519PrivateKey.generate()
    try:
        write_file(file, key.private_bytes_raw(), private=True)
    except FilesUnusable as error:
        raise StateUnavailable(f"{error}; check the disk for free space and I/O errors") from error
    return key
