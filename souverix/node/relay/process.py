"""Runs a relay as a process.

The relay's host is also a node, whose agent connects to the relay's own listener.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from pathlib import Path

import grpc
import grpc.aio

from souverix.agent.v1 import delta_pb2_grpc, nodelink_pb2_grpc, renewal_pb2_grpc, tunnel_link_pb2_grpc
from souverix.dial.limits import LISTENER_OPTIONS
from souverix.node.clock import Clock, timestamp
from souverix.node.errors import AddressUnavailable
from souverix.node.link.addresses import AddressBook
from souverix.node.link.certificates import AgentCertificate, load_agent_certificate
from souverix.node.link.dialling import DialPlan
from souverix.node.link.link import MAX_MESSAGE_BYTES
from souverix.node.link.renewing import Renewer
from souverix.node.link.status_socket import serve_status
from souverix.node.link.uplink import Uplink
from souverix.node.logs import EventLog
from souverix.node.process import RANDOM_SOURCE, StopEvent, create_host_agent, run_with_state_dir
from souverix.node.relay.enrollment import EnrollmentTunnel
from souverix.node.relay.payloads import RelayPayloads
from souverix.node.relay.server import RelayRenewal, RelayServer, build_who_am_i_handler
from souverix.node.relay.store import SCHEMA, RelayStore
from souverix.node.relay.tunnels import RelayTunnels
from souverix.node.settings import Settings
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import StateDir, open_database, open_when_writable
from souverix.node.telemetry import BUFFERED_BYTES, BUFFERED_REPORTS, RELAY_SERVICE_NAME, RELAYED_NODES, start_telemetry
from souverix.node.version import AGENT_VERSION
from souverix.payloads.link_limits import NO_LIMITS
from souverix.settings.addresses import NOT_BOUND
from souverix.settings.open_files import allow_connections
from souverix.tasks import first_done
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.transport.pending_calls import PENDING_CALL_OPTIONS
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2, payload_pb2_grpc

STOP_GRACE_S = 1.0
"""Grace period for agent streams when the relay shuts down."""

MAX_AGENTS = 20_000
"""Maximum number of agents that a controller accepts through one relay."""

MAX_STREAMS_PER_CONNECTION = 20_000
"""Maximum number of streams per connection. Simulated nodes share a connection."""


async def run_relay(settings: Settings) -> None:
    """Runs a relay until SIGTERM or SIGINT. Raises OperatorActionRequired, StateUnavailable."""

    async def run(state: StateDir, stop: StopEvent) -> None:
        state.require_owner(settings.node)
        file, content, telemetry = state.path / "relay.db", "the buffered reports", NOOP_TELEMETRY
        database = await open_when_writable(lambda: open_database(file, SCHEMA, content), stop)
        if database is None:
            return
        try:
            store = RelayStore(database, settings.node)
            telemetry = start_telemetry(settings.telemetry, settings.node, state.path, RELAY_SERVICE_NAME)
            await _run_services(settings, state, store, telemetry, stop)
        finally:
            database.close()
            await asyncio.to_thread(telemetry.stop)

    await run_with_state_dir(Path(settings.state_dir), run)


async def _run_services(
    settings: Settings, state: StateDir, store: RelayStore, telemetry: Telemetry, stop: StopEvent
) -> None:
    node, address_book, certificate = settings.node, AddressBook(settings), None
    controllers = address_book.controllers
    plan = DialPlan(controllers, RANDOM_SOURCE)
    if settings.tls is not None:
        certificate = load_agent_certificate(settings.tls, node, (Kind.RELAY,))
    relay = RelayServer(node, plan, store, Clock(), certificate)
    uplink = Uplink(settings, state.path, certificate.controller_tls if certificate else lambda: None, controllers)
    payloads = RelayPayloads(state.path / "payloads", uplink.fetch, uplink.find_delta, certificate)

    def count_nodes() -> int:
        return len(relay.upstream.session or ())

    def describe(state: node_pb2.ActualState) -> None:
        """Adds the relay's state and uplink quality to its own node's reports."""
        uplink.describe(state)
        state.relay.nodes = count_nodes()
        state.relay.buffered_reports = store.buffered_reports
        state.relay.buffered_bytes = store.buffered_bytes
        oldest_us = store.oldest_us()
        if oldest_us is not None:
            state.relay.oldest_buffered_time.CopyFrom(timestamp(oldest_us))
        state.relay.missing_payloads.extend(payloads.missing)

    telemetry.gauge(RELAYED_NODES, lambda: [(count_nodes(),)])
    telemetry.gauge(BUFFERED_REPORTS, lambda: [(store.buffered_reports,)])
    telemetry.gauge(BUFFERED_BYTES, lambda: [(store.buffered_bytes,)])
    agent_settings = replace(settings, controllers=(settings.listen,), uplink=NO_LIMITS)
    agent = create_host_agent(
        agent_settings,
        state,
        certificate,
        telemetry,
        stop.restart,
        DialPlan(agent_settings.controllers, RANDOM_SOURCE),
        # The relay learns replica addresses from its own node's link, evaluated against the relay's upstream route.
        lambda advertised: address_book.learn(advertised, plan.route),
        describe,
    )
    log = EventLog(node)
    server = _create_server(relay, payloads, settings.listen, certificate)
    tunnels = RelayTunnels(node, uplink, certificate)
    tunnel_link_pb2_grpc.add_TunnelLinkServiceServicer_to_server(tunnels, server)
    await server.start()
    log.info("relay_started", version=AGENT_VERSION, buffered=store.buffered_reports)
    try:
        async with (
            _enrollment_proxy(settings, address_book, certificate),
            serve_status(state.path, agent.link_status, settings.tls.key if settings.tls else None),
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(first_done(relay.run(), stop.wait()))
            tasks.create_task(relay.upstream.run(stop))
            tasks.create_task(agent.run(stop))
            if certificate is not None:
                get_tls, enrollment = certificate.controller_tls, address_book.enrollment
                sign = AgentIdentity(state.database, node).sign
                renewer = Renewer(certificate, get_tls, controllers, enrollment, RANDOM_SOURCE, sign_as_agent=sign)
                tasks.create_task(renewer.run(stop))
    finally:
        await payloads.stop()
        await server.stop(STOP_GRACE_S)
        relay.flush()
        log.info("relay_stopped", buffered=store.buffered_reports)


def _enrollment_proxy(
    settings: Settings, address_book: AddressBook, certificate: AgentCertificate | None
) -> AbstractAsyncContextManager[None]:
    """Returns a context manager that runs the enrollment proxy, if it is configured."""
    if certificate is None or not settings.enrollment_listen:
        return nullcontext()
    tunnel = EnrollmentTunnel(settings.node, address_book.enrollment, certificate.controller_tls)
    return tunnel.listen(settings.enrollment_listen)


def _create_server(
    relay: RelayServer, payloads: RelayPayloads, address: str, certificate: AgentCertificate | None
) -> grpc.aio.Server:
    """Creates the gRPC server for the relay's agents. Raises AddressUnavailable if the address cannot be bound."""
    allow_connections(MAX_AGENTS)
    server = grpc.aio.server(
        options=[
            ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
            ("grpc.max_concurrent_streams", MAX_STREAMS_PER_CONNECTION),
            *LISTENER_OPTIONS,
            ("grpc.so_reuseport", 0),
            *PENDING_CALL_OPTIONS,
        ]
    )
    nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server(relay, server)
    payload_pb2_grpc.add_PayloadServiceServicer_to_server(payloads, server)
    delta_pb2_grpc.add_DeltaServiceServicer_to_server(payloads, server)
    server.add_generic_rpc_handlers([build_who_am_i_handler(relay.upstream, certificate)])
    # Depending on its version, gRPC signals a bind failure by raising or by returning port 0.
    try:
        if certificate is None:
            port = server.add_insecure_port(address)
        else:
            renewal = RelayRenewal(relay.upstream)
            renewal_pb2_grpc.add_RenewalServiceServicer_to_server(renewal, server)
            port = server.add_secure_port(address, certificate.server_credentials())
    except RuntimeError:
        port = 0
    if not port:
        raise AddressUnavailable(f"listen {address} {NOT_BOUND}")
    return server
