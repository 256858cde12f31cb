"""Runs the agent of this host as a process: signals, the state directory, and the parts of the agent."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from secrets import SystemRandom

from souverix.node.agent import Agent
from souverix.node.clock import Clock
from souverix.node.errors import SettingsInvalid
from souverix.node.host.linux_host import LinuxHost
from souverix.node.link.addresses import AddressBook
from souverix.node.link.certificates import AgentCertificate, certificate_of
from souverix.node.link.connection import new_dialler
from souverix.node.link.dialling import DialPlan
from souverix.node.link.renewing import Renewer
from souverix.node.link.status_socket import telling_status
from souverix.node.link.tpm_watch import TpmWatch
from souverix.node.link.uplink import Uplink
from souverix.node.link.visits import Renew, keep_pause
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.node.storage.identity import Identity
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import StateDir, open_when_writable
from souverix.node.telemetry import start_telemetry
from souverix.node.tunnels.serving import NodeTunnels
from souverix.node.work.payloads import DeltaFetcher
from souverix.node.work.supervision import supervise_updater
from souverix.node.work.wiping import is_ordered, watch_for_order, wipe
from souverix.tasks import first_done
from souverix.telemetry.port import Telemetry
from souverix.trust.errors import TrustError
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2, replica_pb2

CHANCE = SystemRandom().random

#: The kinds of certificates with which an agent runs.
AGENT_KINDS = (Kind.NODE, Kind.RELAY)


class Stop(asyncio.Event):
    """Ends the program once it is set."""

    is_restart = False

    def restart(self) -> None:
        """Ends the program, and starts it again."""
        self.is_restart = True
        self.set()


async def run_node(settings: Settings, settings_file: Path | None = None) -> None:
    """Run the agent of this host until SIGTERM or SIGINT. Raises OperatorActionRequired, StateUnavailable.

    If the settings name no node, it is the one to which the state directory already belongs. Components are declared in
    `settings_file`. If the node must wipe itself, it does only that.
    """
    refused = asyncio.Event()

    async def run(state: StateDir, stop: Stop) -> None:
        node = node_of(settings, state.nodes())
        state.claim(node)
        certificate = None
        if settings.tls is not None:
            certificate = certificate_of(settings.tls, node, AGENT_KINDS)
        book = AddressBook(replace(settings, node=node))
        plan = DialPlan(book.controllers, CHANCE)
        telemetry = start_telemetry(settings.telemetry, node, state.path)
        try:
            agent = host_agent(
                replace(settings, node=node),
                state,
                certificate,
                telemetry,
                stop.restart,
                plan,
                lambda advertised: book.learn(advertised, plan.route),
                refused=refused.set,
            )
            async with (
                telling_status(
                    state.path, agent.link_status, settings.tls.key if settings.tls else None
                ),
                asyncio.TaskGroup() as tasks,
            ):
                renew: Renew = keep_pause
                if settings.takes_components and not settings.use_updater_service and settings_file:
                    tasks.create_task(supervise_updater(settings_file, state.path, stop))
                if certificate is not None:
                    to_server, addresses = certificate.agent_tls, book.controllers
                    sign = Identity(state.database, node).sign
                    renewer = Renewer(
                        certificate,
                        to_server,
                        addresses,
                        book.enrollment,
                        CHANCE,
                        refused.set,
                        sign,
                    )
                    watch = TpmWatch(
                        settings,
                        certificate,
                        book.enrollment,
                        sign,
                        agent.run_id,
                        refused.set,
                        stop.restart,
                    )
                    renew = renewer.prepare_pause
                    order = watch_for_order(settings, book.enrollment, certificate, refused, stop)
                    for work in (renewer.run(stop), order, watch.run()):  # They can wait for a TPM.
                        tasks.create_task(first_done(work, stop.wait()))
                tasks.create_task(agent.run(stop, renew))
        finally:
            await asyncio.to_thread(telemetry.stop)

    path = Path(settings.state_dir)
    if not is_ordered(path):
        await run_on(path, run)
    if is_ordered(path):
        await wipe(settings, stop_on_signals())


def node_of(settings: Settings, known: Sequence[str]) -> str:
    """The node that the settings name, or else the state directory, or else the certificate. Raises SettingsInvalid."""
    if not settings.node and not known and settings.tls is not None:
        return AgentCertificate(settings.tls, EventLog()).identity.name
    if not settings.node and len(known) != 1:
        raise SettingsInvalid("which node is this? Add --node ID, or node in the file")
    return settings.node or known[0]


async def run_on(path: Path, run: Callable[[StateDir, Stop], Awaitable[None]]) -> None:
    """Calls `run` with the state directory, once its disk allows it, and an event that SIGTERM and SIGINT set.

    For a restart, it replaces this program by a new one with the same arguments and process id. So it needs no service
    manager.
    """
    stop = stop_on_signals()
    state = await open_when_writable(lambda: StateDir.open(path), stop)
    if state is not None:
        try:
            await run(state, stop)
        finally:
            state.close()
    if stop.is_restart:
        os.execv(sys.executable, sys.orig_argv)  # noqa: S606 these are our own arguments


def host_agent(
    settings: Settings,
    state: StateDir,
    certificate: AgentCertificate | None,
    telemetry: Telemetry,
    restart: Callable[[], None],
    plan: DialPlan,
    learn: Callable[[replica_pb2.ReplicaAddresses], None],
    describe: Callable[[node_pb2.ActualState], None] = lambda state: None,
    refused: Callable[[], None] = lambda: None,
) -> Agent:
    """The agent of this host. `describe` adds what else runs here to the reported state. `restart`, `plan`, `learn`
    and `refused` are those of Agent.
    """
    tls = certificate.agent_tls if certificate else lambda: None
    uplink = Uplink(settings, state.path, tls, plan.addresses)

    follows_moves = bool(certificate and certificate.is_replaceable and settings.enrollment)

    def describe_all(actual: node_pb2.ActualState) -> None:
        uplink.describe(actual)
        actual.follows_moves = follows_moves
        describe(actual)

    return Agent(
        settings,
        state.database,
        state.path / "config",
        LinuxHost(),
        Clock(),
        CHANCE,
        describe_all,
        new_dialler(certificate),
        telemetry,
        certificate.current if certificate else None,
        DeltaFetcher(uplink.fetch, uplink.find_delta).fetch,
        partial(_encryption_key, NodeSecrets(state.path)),
        refused,
        restart,
        uplink.prefer,
        plan,
        learn,
        certificate,
        NodeTunnels(settings, state.path, uplink.attach),
    )


def _encryption_key(secrets: NodeSecrets) -> bytes | None:
    """The node's public key for secret values; None if the disk has none and accepts none now."""
    try:
        return secrets.read_or_make_key().public_key().public_bytes_raw()
    except TrustError as error:
        EventLog().error("secrets_key_unavailable", cause=error)
        return None


def stop_on_signals() -> Stop:
    """Returns an event that SIGTERM and SIGINT set."""
    stop = Stop()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    return stop
