"""Runs the agent as a process: handles signals, opens the state directory, and starts the agent's tasks."""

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
from souverix.node.link.certificates import AgentCertificate, load_agent_certificate
from souverix.node.link.connection import new_dialler
from souverix.node.link.dialling import DialPlan
from souverix.node.link.renewing import Renewer
from souverix.node.link.schedule import Renew, skip_renewal
from souverix.node.link.status_socket import serve_status
from souverix.node.link.tpm_watch import TpmWatch
from souverix.node.link.uplink import Uplink
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import StateDir, open_when_writable
from souverix.node.telemetry import start_telemetry
from souverix.node.tunnels.server import NodeTunnels
from souverix.node.work.payloads import DeltaFetcher
from souverix.node.work.supervision import supervise_updater
from souverix.node.work.wiping import has_wipe_order, watch_for_order, wipe
from souverix.tasks import first_done
from souverix.telemetry.port import Telemetry
from souverix.trust.errors import TrustError
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2, replica_pb2

RANDOM_SOURCE = SystemRandom().random

#: The certificate kinds that an agent can run with.
AGENT_KINDS = (Kind.NODE, Kind.RELAY)


class StopEvent(asyncio.Event):
    """An event that shuts the process down when set."""

    is_restart = False

    def restart(self) -> None:
        """Requests a shutdown followed by a restart."""
        self.is_restart = True
        self.set()


async def run_node(settings: Settings, settings_file: Path | None = None) -> None:
    """Runs this host's agent until SIGTERM or SIGINT. Raises OperatorActionRequired, StateUnavailable.

    If no node ID is configured, the ID comes from the state directory or certificate. `settings_file` declares the
    components. If a wipe has been ordered, only the wipe runs.
    """
    rejection_event = asyncio.Event()

    async def run(state: StateDir, stop: StopEvent) -> None:
        node = resolve_node_id(settings, state.nodes())
        state.require_owner(node)
        certificate = None
        if settings.tls is not None:
            certificate = load_agent_certificate(settings.tls, node, AGENT_KINDS)
        address_book = AddressBook(replace(settings, node=node))
        plan = DialPlan(address_book.controllers, RANDOM_SOURCE, settings.opportunistic)
        telemetry = start_telemetry(settings.telemetry, node, state.path)
        try:
            agent = create_host_agent(
                replace(settings, node=node),
                state,
                certificate,
                telemetry,
                stop.restart,
                plan,
                lambda advertised_addresses: address_book.learn(advertised_addresses, plan.route),
                on_rejected=rejection_event.set,
            )
            async with (
                serve_status(state.path, agent.link_status, settings.tls.key if settings.tls else None),
                asyncio.TaskGroup() as tasks,
            ):
                renew: Renew = skip_renewal
                if settings.manages_components and not settings.use_updater_service and settings_file:
                    tasks.create_task(supervise_updater(settings_file, state.path, stop))
                if certificate is not None:
                    get_tls, addresses = certificate.agent_tls, address_book.controllers
                    sign = AgentIdentity(state.database, node).sign
                    renewer = Renewer(
                        certificate,
                        get_tls,
                        addresses,
                        address_book.enrollment,
                        RANDOM_SOURCE,
                        rejection_event.set,
                        sign,
                    )
                    tpm_watch = TpmWatch(
                        settings,
                        certificate,
                        address_book.enrollment,
                        sign,
                        agent.agent_instance_id,
                        rejection_event.set,
                        stop.restart,
                    )
                    renew = renewer.prepare_pause
                    wipe_watch = watch_for_order(settings, address_book.enrollment, certificate, rejection_event, stop)
                    # These can block on a TPM.
                    for coroutine in (renewer.run(stop), wipe_watch, tpm_watch.run()):
                        tasks.create_task(first_done(coroutine, stop.wait()))
                tasks.create_task(agent.run(stop, renew))
        finally:
            await asyncio.to_thread(telemetry.stop)

    path = Path(settings.state_dir)
    if not has_wipe_order(path):
        await run_with_state_dir(path, run)
    if has_wipe_order(path):
        await wipe(settings, stop_on_signals())


def resolve_node_id(settings: Settings, stored_nodes: Sequence[str]) -> str:
    """Returns the node ID from the settings, state directory or certificate, in that order. Raises SettingsInvalid."""
    if not settings.node and not stored_nodes and settings.tls is not None:
        return AgentCertificate(settings.tls, EventLog()).identity.name
    if not settings.node and len(stored_nodes) != 1:
        raise SettingsInvalid("a node ID is required; pass --node ID or set `node` in the configuration file")
    return settings.node or stored_nodes[0]


async def run_with_state_dir(path: Path, run: Callable[[StateDir, StopEvent], Awaitable[None]]) -> None:
    """Opens the state directory once it is writable, and calls `run` with it and a stop event for SIGTERM and SIGINT.

    A restart re-executes the process with the same arguments and PID, so no service manager is required.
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


def create_host_agent(
    settings: Settings,
    state: StateDir,
    certificate: AgentCertificate | None,
    telemetry: Telemetry,
    restart: Callable[[], None],
    plan: DialPlan,
    learn_addresses: Callable[[replica_pb2.ReplicaAddresses], None],
    describe_state: Callable[[node_pb2.ActualState], None] = lambda state: None,
    on_rejected: Callable[[], None] = lambda: None,
) -> Agent:
    """Creates the agent for this host.

    `describe_state` adds extra fields to the reported state. See `Agent` for `restart`, `plan`,
    `learn_addresses` and `on_rejected`.
    """
    get_tls = certificate.agent_tls if certificate else lambda: None
    uplink = Uplink(settings, state.path, get_tls, plan.addresses)
    secrets = NodeSecrets(state.path)

    follows_moves = bool(certificate and certificate.is_replaceable and settings.enrollment)

    def describe_all(actual: node_pb2.ActualState) -> None:
        uplink.describe(actual)
        actual.follows_moves = follows_moves
        describe_state(actual)

    def on_linked(address: str) -> None:
        uplink.prefer(address)
        try:
            if secrets.is_in_tpm and not (certificate and certificate.current().tpm_keys):
                secrets.accept_offered_key()
        except OSError as error:
            EventLog().error("secrets_key_unavailable", cause=error)

    return Agent(
        settings,
        state.database,
        state.path / "config",
        LinuxHost(),
        Clock(),
        RANDOM_SOURCE,
        describe_all,
        new_dialler(certificate),
        telemetry,
        certificate.current if certificate else None,
        DeltaFetcher(uplink.fetch, uplink.find_delta).fetch,
        partial(_load_encryption_key, secrets),
        on_rejected,
        restart,
        on_linked,
        plan,
        learn_addresses,
        certificate,
        NodeTunnels(settings, state.path, uplink.attach),
    )


def _load_encryption_key(secrets: NodeSecrets) -> bytes | None:
    """Returns the node's public key for encrypting secrets, or None if it cannot be read or created."""
    try:
        return secrets.offer_key().public_key().public_bytes_raw()
    except TrustError as error:
        EventLog().error("secrets_key_unavailable", cause=error)
        return None


def stop_on_signals() -> StopEvent:
    """Returns an event that is set on SIGTERM or SIGINT."""
    stop = StopEvent()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    return stop
