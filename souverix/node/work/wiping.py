"""Wipes a node that was decommissioned in an emergency (docs/deploy/nodes.md).

Its certificate is revoked, so the node asks at the enrollment listener whether it must wipe itself. The server must
prove to be the controller of the node's domain. The order is only its answer on this connection, so nobody can record
it and use it again, at this node or another.

The order is written down before anything is deleted, with the signed confirmation, because the keys are deleted first.
From then on, the program only wipes, also after a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from souverix.agent.v1 import join_pb2
from souverix.formats.data_directory import FORMAT_FILE
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.node.clock import wait_for_any
from souverix.node.errors import AgentError, StateDirUnusable
from souverix.node.host.erasing import erase
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.joining import confirm_wipe, fetch_wipe_order
from souverix.node.link.signing import run_with_key
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.declaration import (
    COMPONENTS_DIRECTORY,
    WIPE_FILE,
    UpdaterServiceSettings,
)
from souverix.node.updates.installation import purge_all
from souverix.node.updates.records import RUNNING_FILE
from souverix.node.updates.updater import kill_orphans
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.settings.declaration import from_table
from souverix.tasks import first_done
from souverix.tpm.errors import TpmError
from souverix.trust.agent_proofs import wiped_message
from souverix.trust.certificates import parse_pem, to_der, to_pem
from souverix.trust.durable_files import write_durably
from souverix.trust.errors import TrustError
from souverix.trust.keys import sign_with_tls_key
from souverix.v1 import lifecycle_pb2

#: What stays in the state directory.
_KEPT: Final = frozenset({WIPE_FILE, FORMAT_FILE, "lock"})

#: Pause between two questions for an order.
ORDER_POLL_S = 30.0

#: Pause before a part of the wipe that failed is tried again.
RETRY_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """An order that this node has received, with all that is needed to carry it out without the keys."""

    #: The node's domain, whose controller gave it.
    domain: str
    #: Enrollment listeners of this controller.
    enrollment: tuple[str, ...]
    #: The trusted roots, in PEM.
    roots: str
    #: The files of the node's certificate and its key, which can be one file.
    certificate: str
    key: str
    #: The signed `ConfirmWipeRequest`, in hexadecimal.
    confirmation: str
    #: Whether the controller has the confirmation, or will never get one: the TPM has not signed it.
    is_confirmed: bool = False


def is_ordered(state_dir: Path) -> bool:
    """Whether the node must wipe itself, or has done so."""
    return (state_dir / WIPE_FILE).exists()


async def watch_for_order(
    settings: Settings,
    enrollment: Sequence[str],
    certificate: AgentCertificate,
    refused: asyncio.Event,
    stop: asyncio.Event,
) -> None:
    """Asks for an order whenever a controller has refused the node's identity. Sets `stop` once there is one."""
    while not stop.is_set():
        await wait_for_any(stop, refused, timeout_s=None)
        refused.clear()
        try:
            order, domain = await fetch_wipe_order(enrollment, certificate.current())
            _write(
                Path(settings.state_dir),
                await _build_order(order, domain, settings, enrollment, certificate),
            )
        except (JoinRefused, JoinUnavailable):
            pass
        except OSError as error:
            EventLog(settings.node).error("disk_write_failed", cause=error)
        else:
            stop.set()
            return
        await wait_for_any(stop, timeout_s=ORDER_POLL_S)


async def _build_order(
    order: str,
    domain: str,
    settings: Settings,
    enrollment: Sequence[str],
    certificate: AgentCertificate,
) -> Order:
    credentials, files = certificate.current(), certificate.files
    data_wiped = bool(settings.decommissioning.wipe_data)
    confirmation = join_pb2.ConfirmWipeRequest(
        certificate=to_der(credentials.leaf),
        order=order,
        data_wiped=data_wiped,
    )
    message = wiped_message(order, data_wiped=data_wiped)
    try:
        confirmation.signature = await run_with_key(
            credentials, lambda: sign_with_tls_key(credentials.key, message)
        )
    except TpmError as error:  # The wipe matters more than its confirmation.
        EventLog(settings.node).error("wipe_not_confirmable", cause=error)
    return Order(
        domain=domain,
        enrollment=tuple(enrollment),
        roots=to_pem(credentials.roots).decode(),
        certificate=str(files.certificate.absolute()),
        key=str(files.key.absolute()),
        confirmation=confirmation.SerializeToString().hex(),
    )


async def wipe(settings: Settings, stop: asyncio.Event) -> None:
    """Carries out the order until `stop` is set. Raises StateDirUnusable if that was done before, or if the machine has
    another certificate since: the order does not apply to it.
    """
    state_dir = Path(settings.state_dir)
    order = _read(state_dir)
    if order.is_confirmed or _is_enrolled_again(order):
        raise StateDirUnusable(
            f"{state_dir} is of a node that was to wipe itself. To use the machine again, delete the directory, and "
            "enroll the machine with a new token"
        )
    await first_done(_wipe(settings, state_dir, order), stop.wait())


def _is_enrolled_again(order: Order) -> bool:
    confirmation = join_pb2.ConfirmWipeRequest.FromString(bytes.fromhex(order.confirmation))
    try:
        current = parse_pem(Path(order.certificate).read_bytes())[0]
    except (OSError, TrustError):  # It is deleted, or partly overwritten.
        return False
    return to_der(current) != confirmation.certificate


async def _wipe(settings: Settings, state_dir: Path, order: Order) -> None:
    log = EventLog(settings.node)
    log.warning("wipe_started")
    programs = DecommissionHooks(settings.decommissioning, state_dir, settings.node)
    confirmation = join_pb2.ConfirmWipeRequest.FromString(bytes.fromhex(order.confirmation))

    async def delete_files() -> None:
        await asyncio.to_thread(_delete_files, order, state_dir)

    async def purge_applications() -> None:
        if not settings.applications.updaters:
            return
        if not settings.use_updater_service:
            await asyncio.to_thread(
                purge_all, UpdaterServiceSettings(applications=settings.applications)
            )
        elif left := settings.applications.added():
            raise OSError(f"the updating service has not purged {', '.join(left)} yet")

    async def delete_data() -> None:
        if confirmation.data_wiped:
            await programs.complete(lifecycle_pb2.DECOMMISSION_STEP_WIPED)

    async def confirm() -> None:
        roots = parse_pem(order.roots.encode())
        if confirmation.signature:
            await confirm_wipe(order.enrollment, order.domain, roots, confirmation)

    # The program of the owner leaves files in the state directory, too.
    for part in (delete_files, delete_data, purge_applications, delete_files, confirm):
        await _until_done(part, log)
    _write(state_dir, replace(order, is_confirmed=True))
    log.warning("wiped")


async def _until_done(part: Callable[[], Awaitable[None]], log: EventLog) -> None:
    while True:
        try:
            return await part()
        except (OSError, AgentError, JoinRefused, JoinUnavailable, TrustError) as error:
            log.error("wipe_failed", cause=error)
        await asyncio.sleep(RETRY_S)


def _delete_files(order: Order, state_dir: Path) -> None:
    """Deletes the node's keys, then everything in the state directory but the order.

    What cannot be deleted does not keep the others. Raises the first OSError.
    """
    for running in state_dir.glob(f"{COMPONENTS_DIRECTORY}/*/{RUNNING_FILE}"):
        kill_orphans(running.read_text())  # It would install again what is deleted.
    stored = [path for path in state_dir.iterdir() if path.name not in _KEPT]
    # The files of the certificate may be links to those that have the content.
    keys = [Path(name).resolve() for name in (order.key, order.certificate)]
    with contextlib.suppress(TrustError):
        memory = NodeSecrets(state_dir).tmpfs_directory()
        keys += [memory] if memory and memory.exists() else []
    failures = []
    for path in (*keys, *sorted(stored, key=Path.is_dir)):
        try:
            erase(path)
        except OSError as error:
            failures.append(error)
    if failures:
        raise failures[0]


def _read(state_dir: Path) -> Order:
    """Raises StateDirUnusable."""
    file = state_dir / WIPE_FILE
    try:
        return from_table(Order, json.loads(file.read_bytes()))
    except (OSError, ValueError) as error:
        raise StateDirUnusable(f"{file} cannot be read: {error}") from error


def _write(state_dir: Path, order: Order) -> None:
    write_durably(state_dir / WIPE_FILE, json.dumps(asdict(order)).encode(), private=True)
