"""Wipes a node after an emergency decommissioning (docs/deploy/nodes.md).

The node's certificate is revoked, so it polls the enrollment listener for a wipe order. The server must authenticate as
the controller of the node's domain. An order is valid only as the response on that connection, so it cannot be replayed
against this node or another.

The keys are deleted first, so the order and a pre-signed confirmation are written to disk before any deletion. From
then on the agent does nothing but wipe, even after a restart.
"""

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from souverix.agent.v1 import join_pb2
from souverix.files import write_durably
from souverix.formats.data_directory import FORMAT_FILE
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.node.clock import wait_for_any
from souverix.node.errors import AgentError, StateDirUnusable
from souverix.node.host.secure_erase import erase
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.joining import confirm_wipe, fetch_wipe_order
from souverix.node.link.signing import run_with_key
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.declaration import (
    COMPONENTS_DIRECTORY,
    GENERATIONS_DIRECTORY,
    WIPE_FILE,
    UpdaterServiceSettings,
)
from souverix.node.updates.installation import purge_all
from souverix.node.updates.records import RUNNING_FILE
from souverix.node.updates.updater import kill_orphans
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.settings.stored import from_stored_table
from souverix.tasks import first_done
from souverix.tpm.errors import TpmError
from souverix.trust.agent_proofs import wiped_message
from souverix.trust.certificates import parse_pem, to_der, to_pem
from souverix.trust.errors import TrustError
from souverix.trust.keys import sign_with_tls_key
from souverix.v1 import lifecycle_pb2

# Imported lazily to save memory.
lazy from souverix.node.updates.config_files.wiping import wipe_config_files

#: The entries of the state directory that survive a wipe.
_PRESERVED_FILES: Final = frozenset({WIPE_FILE, FORMAT_FILE, "lock"})

#: Interval between polls for a wipe order.
ORDER_POLL_S = 30.0

#: Delay before retrying a failed wipe step.
RETRY_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredWipeOrder:
    """A received wipe order, with everything needed to complete it after the keys are deleted."""

    #: The node's domain, whose controller issued the order.
    domain: str
    #: The addresses of the controller's enrollment listeners.
    enrollment: tuple[str, ...]
    #: The trusted root certificates, in PEM format.
    roots: str
    #: The paths of the node certificate and private key, which may be the same file.
    certificate: str
    key: str
    #: The signed `ConfirmWipeRequest`, in hexadecimal.
    confirmation: str
    #: Whether the confirmation was delivered, or was skipped because the TPM failed to sign it.
    is_confirmed: bool = False


def has_wipe_order(state_dir: Path) -> bool:
    """Returns whether the node has received a wipe order, completed or not."""
    return (state_dir / WIPE_FILE).exists()


async def watch_for_order(
    settings: Settings,
    enrollment: Sequence[str],
    certificate: AgentCertificate,
    identity_rejected: asyncio.Event,
    stop: asyncio.Event,
) -> None:
    """Checks for a wipe order whenever `identity_rejected` is set. Sets `stop` once one is stored."""
    while not stop.is_set():
        await wait_for_any(stop, identity_rejected, timeout_s=None)
        identity_rejected.clear()
        try:
            order, domain = await fetch_wipe_order(enrollment, certificate.current())
            _write_order(Path(settings.state_dir), await _build_order(order, domain, settings, enrollment, certificate))
        except JoinRejected, JoinUnavailable:
            pass
        except OSError as error:
            EventLog(settings.node).error("disk_write_failed", cause=error)
        else:
            stop.set()
            return
        await wait_for_any(stop, timeout_s=ORDER_POLL_S)


async def _build_order(
    order: str, domain: str, settings: Settings, enrollment: Sequence[str], certificate: AgentCertificate
) -> StoredWipeOrder:
    credentials, files = certificate.current(), certificate.files
    data_wiped = bool(settings.decommissioning.wipe_data)
    confirmation = join_pb2.ConfirmWipeRequest(certificate=to_der(credentials.leaf), order=order, data_wiped=data_wiped)
    message = wiped_message(order, data_wiped=data_wiped)
    try:
        confirmation.signature = await run_with_key(credentials, lambda: sign_with_tls_key(credentials.key, message))
    except TpmError as error:  # The wipe matters more than its confirmation.
        EventLog(settings.node).error("wipe_not_confirmable", cause=error)
    return StoredWipeOrder(
        domain=domain,
        enrollment=tuple(enrollment),
        roots=to_pem(credentials.roots).decode(),
        certificate=str(files.certificate.absolute()),
        key=str(files.key.absolute()),
        confirmation=confirmation.SerializeToString().hex(),
    )


async def wipe(settings: Settings, stop: asyncio.Event) -> None:
    """Executes the stored wipe order until it is complete or `stop` is set.

    Raises StateDirUnusable if the wipe is already complete, or if the machine has since enrolled with a new
    certificate, to which the order does not apply.
    """
    state_dir = Path(settings.state_dir)
    order = _read_order(state_dir)
    if order.is_confirmed or _is_enrolled_again(order):
        raise StateDirUnusable(
            f"{state_dir} belongs to a node that received a wipe order. To reuse the machine, delete "
            "the directory and enroll it with a new token"
        )
    await first_done(_wipe(settings, state_dir, order), stop.wait())


def _is_enrolled_again(order: StoredWipeOrder) -> bool:
    confirmation = join_pb2.ConfirmWipeRequest.FromString(bytes.fromhex(order.confirmation))
    try:
        current_certificate = parse_pem(Path(order.certificate).read_bytes())[0]
    except OSError, TrustError:  # The certificate was deleted or partially overwritten.
        return False
    return to_der(current_certificate) != confirmation.certificate


async def _wipe(settings: Settings, state_dir: Path, order: StoredWipeOrder) -> None:
    log = EventLog(settings.node)
    log.warning("wipe_started")
    hooks = DecommissionHooks(settings.decommissioning, state_dir, settings.node)
    confirmation = join_pb2.ConfirmWipeRequest.FromString(bytes.fromhex(order.confirmation))

    async def delete_files() -> None:
        await asyncio.to_thread(_delete_files, settings, order, state_dir)

    async def purge_applications() -> None:
        if not settings.applications.updaters:
            return
        if not settings.use_updater_service:
            await asyncio.to_thread(purge_all, UpdaterServiceSettings(applications=settings.applications))
        elif remaining_applications := settings.applications.list_added():
            raise OSError(f"the updater service has not purged {', '.join(remaining_applications)} yet")

    async def delete_data() -> None:
        if confirmation.data_wiped:
            await hooks.complete(lifecycle_pb2.DECOMMISSION_STEP_WIPED)

    async def confirm() -> None:
        roots = parse_pem(order.roots.encode())
        if confirmation.signature:
            await confirm_wipe(order.enrollment, order.domain, roots, confirmation)

    # Delete files twice, because the wipe-data hook creates new files in the state directory.
    for step in (delete_files, delete_data, purge_applications, delete_files, confirm):
        await _retry_until_done(step, log)
    _write_order(state_dir, replace(order, is_confirmed=True))
    log.warning("wiped")


async def _retry_until_done(step: Callable[[], Awaitable[None]], log: EventLog) -> None:
    while True:
        try:
            return await step()
        except (OSError, AgentError, JoinRejected, JoinUnavailable, TrustError) as error:
            log.error("wipe_failed", cause=error)
        await asyncio.sleep(RETRY_S)


def _delete_files(settings: Settings, order: StoredWipeOrder, state_dir: Path) -> None:
    """Deletes the components' configuration files, the node's keys, and all of its state except the wipe order.

    Continues after failures, and then raises the first OSError.
    """
    for marker_file in state_dir.glob(f"{COMPONENTS_DIRECTORY}/*/{RUNNING_FILE}"):
        kill_orphans(marker_file.read_text())  # A running updater could recreate deleted files.
    if not settings.use_updater_service:  # The service deletes the files that it has written.
        for name, component in settings.components.items():
            wipe_config_files(component, state_dir / COMPONENTS_DIRECTORY / name / GENERATIONS_DIRECTORY)
    state_files = [path for path in state_dir.iterdir() if path.name not in _PRESERVED_FILES]
    # The key and certificate paths may be symlinks.
    keys = [Path(name).resolve() for name in (order.key, order.certificate)]
    with contextlib.suppress(TrustError):
        tmpfs_directory = NodeSecrets(state_dir).tmpfs_directory()
        keys += [tmpfs_directory] if tmpfs_directory and tmpfs_directory.exists() else []
    failures = []
    for path in (*keys, *sorted(state_files, key=Path.is_dir)):
        try:
            erase(path)
        except OSError as error:
            failures.append(error)
    if failures:
        raise failures[0]


def _read_order(state_dir: Path) -> StoredWipeOrder:
    """Reads the stored wipe order. Raises StateDirUnusable."""
    file = state_dir / WIPE_FILE
    try:
        return from_stored_table(StoredWipeOrder, json.loads(file.read_bytes()))
    except (OSError, ValueError) as error:
        raise StateDirUnusable(f"{file} cannot be read: {error}") from error


def _write_order(state_dir: Path, order: StoredWipeOrder) -> None:
    write_durably(state_dir / WIPE_FILE, json.dumps(asdict(order)).encode(), private=True)
