"""The node agent, which wires together storage, reporting, command execution and the controller link.

The agent executes the effects emitted by the link state machine. The protocol is implemented in `link`, commands in
`commands`, and reports in `reporter`.
"""

import asyncio
import secrets
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import Clock, duration, timestamp
from souverix.node.errors import CommandRejected, DiskUnwritable, SequenceReset
from souverix.node.host.inventory import Host
from souverix.node.link import effects
from souverix.node.link.authentication import Authenticator
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.connection import Dialler, LinkConnection, new_dialler
from souverix.node.link.dialling import DialPlan
from souverix.node.link.fences import format_fence
from souverix.node.link.link import HANDSHAKE_TIMEOUT_S, Link
from souverix.node.link.link_states import LinkState, LinkTrigger
from souverix.node.link.link_status import LinkStatus, LinkWatch
from souverix.node.link.proof import build_proof
from souverix.node.link.replay import Replay
from souverix.node.link.schedule import ConnectionSchedule, Renew, skip_renewal
from souverix.node.logs import EventLog
from souverix.node.scripts.runner import Scripts
from souverix.node.settings import Settings
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.ledger import Ledger
from souverix.node.storage.statedir import Database
from souverix.node.telemetry import BACKLOG, LINKED
from souverix.node.tunnels.server import NodeTunnels
from souverix.node.updates.records import Update
from souverix.node.version import AGENT_VERSION, PROGRAM
from souverix.node.work import payloads
from souverix.node.work.actions import Workers
from souverix.node.work.applier import Applier, Fetch
from souverix.node.work.attestation import KEY_FILE, Attestations
from souverix.node.work.collected_logs import CollectedLogs
from souverix.node.work.commands import Commands
from souverix.node.work.components import Components
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.node.work.event_socket import serve_events
from souverix.node.work.local_events import INFO, WARNING
from souverix.node.work.pins import OfferedRotations
from souverix.node.work.prefetch import Prefetcher
from souverix.node.work.received_secrets import ReceivedSecrets
from souverix.node.work.reporter import Reporter
from souverix.node.work.targets import convert_deadlines
from souverix.payloads.download import download
from souverix.tasks import first_done
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.trust.agent_proofs import SIGNED_KINDS, build_signed_frame_message
from souverix.trust.files import Credentials
from souverix.v1 import node_pb2, replica_pb2

INSTANCE_ID_BYTES = 8
"""Number of random bytes in a instance ID, which distinguishes each start of a node's agent."""


class Agent:
    """The agent for one node, backed by an open state directory."""

    def __init__(
        self,
        settings: Settings,
        database: Database,
        config_directory: Path,
        host: Host,
        clock: Clock,
        random_source: Callable[[], float],
        describe: Callable[[node_pb2.ActualState], None] = lambda state: None,
        dialler: Dialler | None = None,
        telemetry: Telemetry = NOOP_TELEMETRY,
        credentials: Callable[[], Credentials] | None = None,
        fetch_payload: Fetch | None = None,
        encryption_key: Callable[[], bytes | None] = lambda: None,
        on_rejected: Callable[[], None] = lambda: None,
        restart: Callable[[], None] | None = None,
        on_linked: Callable[[str], None] = lambda address: None,
        plan: DialPlan | None = None,
        learn: Callable[[replica_pb2.ReplicaAddresses], None] | None = None,
        certificate: AgentCertificate | None = None,
        tunnels: NodeTunnels | None = None,
    ) -> None:
        """Creates the agent without connecting to a controller.

        Args:
            settings: The agent's configuration.
            database: The open state database.
            config_directory: The directory for applied configuration, directly inside the state directory.
            host: The platform to inspect.
            clock: The time source.
            random_source: Returns a random number in [0, 1) for jitter.
            describe: Adds extra fields to each actual state report.
            dialler: Opens streams to the controller. The default uses plaintext.
            telemetry: Receives metrics and traces.
            credentials: Returns the node certificate and root CAs. If None, the controller is not authenticated.
            fetch_payload: Downloads a payload. Required with TLS, because the default uses plaintext.
            encryption_key: Returns the public key for encrypting secrets to this node, or None if there is none.
            on_rejected: Called when a controller rejects the node's identity.
            restart: Restarts the agent. None if restarting is unsupported.
            on_linked: Called with the address in use when the controller welcomes the node.
            plan: Overrides the configured addresses.
            learn: Called with the controller's replica addresses.
            certificate: The node certificate, to be updated during CA and root rotations.
            tunnels: Serves tunnel requests. None disables tunnels.
        """
        node = settings.node
        self._credentials = credentials
        self._encryption_key = encryption_key
        self._restart_process = restart
        self._on_linked = on_linked
        self._learn_addresses = learn
        self._certificate, self._tunnels = certificate, tunnels
        self._settings = settings
        self._clock = clock
        self._log = EventLog(node)
        self.agent_instance_id = secrets.token_hex(INSTANCE_ID_BYTES)
        # Per-stream state, reset for each connection.
        self._authenticator: Authenticator | None = None
        self._welcome = nodelink_pb2.Welcome()
        self._frames_signed = 0
        self._replay: Replay | None = None
        self._identity = AgentIdentity(database, node)
        self._backlog = Backlog(database, self._identity)
        self._ledger = Ledger(database, node)
        plan = plan or DialPlan(settings.controllers, random_source, settings.opportunistic)
        self._link = Link(plan, self._identity.fence, settings.heartbeat_s)
        self._link_watch = LinkWatch(self._link, clock.monotonic_s())
        self._connection = LinkConnection(
            self._link,
            self._apply_effect,
            self._build_frame,
            self._sign_frame,
            self._verify_frame,
            clock,
            partial(dialler or new_dialler(None), plan),
            on_rejected,
        )
        configuration = ConfigurationStore(config_directory, database, node)
        state_dir = config_directory.parent
        applications = settings.applications
        self._components = Components(state_dir, settings.components, applications.updaters, applications.list_added)
        self._rotations = OfferedRotations(state_dir)
        logs = CollectedLogs(settings.logs, state_dir)
        scripts = Scripts(settings, state_dir)
        self._reporter = Reporter(
            host,
            self._identity,
            self._backlog,
            configuration,
            unmanaged_versions=settings.unmanaged_versions,
            clock=clock,
            random_source=random_source,
            on_append=self._connection.wake_writer,
            components=self._components,
            max_report_age_s=settings.max_report_age_s,
            describe=describe,
            collected_logs=logs.read_archive,
            list_scripts=scripts.list_scripts if settings.scripts.is_enabled else None,
        )
        self._attestations = Attestations(
            state_dir / KEY_FILE,
            host,
            self._identity,
            configuration,
            self._components,
            clock,
            self.agent_instance_id,
            settings,
            credentials,
            ready=self._on_attested,
        )
        self._schedule = ConnectionSchedule(
            settings.connect_interval_s,
            self._connection,
            random_source,
            self._is_working,
            self._has_unacknowledged,
            self._report_change,
        )
        self._fetch_payload = fetch_payload or partial(
            payloads.fetch, source=partial(download, settings.controllers, lambda: None)
        )
        self._prefetcher = Prefetcher(self._components, self._fetch, self._is_working)
        fetch_now = self._prefetcher.fetch_now
        sent_secrets = ReceivedSecrets(configuration, self._components, credentials, settings.secrets_directory)
        self._applier = Applier(self._reporter, self._components, fetch_now, self._is_linked, sent_secrets)
        hooks = DecommissionHooks(settings.decommissioning, state_dir, node)
        workers = Workers(self._applier, hooks, scripts, logs, self._restart)
        self._commands = Commands(self._ledger, workers, self._on_result_ready, telemetry)
        telemetry.gauge(BACKLOG, lambda: [(self._backlog.waiting,)])
        telemetry.gauge(LINKED, lambda: [(int(self._is_linked()),)])

    def link_status(self) -> LinkStatus:
        """Returns the current status of the controller link."""
        return self._link_watch.status(self._clock.monotonic_s())

    def _is_linked(self) -> bool:
        return self._link.state is LinkState.LINKED

    def _is_working(self) -> bool:
        """Returns whether a command, update, attestation or report is in progress."""
        workers = (self._commands, self._applier, self._attestations, self._reporter)
        return any(worker.is_working for worker in workers) or self._components.is_updating()

    def _has_unacknowledged(self) -> bool:
        """Returns whether any report or command result is awaiting the controller's acknowledgement."""
        # An isolated node cannot send its backlog, so only count the backlog while linked.
        return bool((self._backlog.waiting and self._is_linked()) or self._ledger.unacknowledged())

    async def _fetch(self, digest: str, directory: Path) -> object:
        await self._schedule.wait_until_active()
        return await self._fetch_payload(digest, directory)

    async def run(self, stop: asyncio.Event, renew: Renew = skip_renewal) -> None:
        """Runs the agent until `stop` is set, even if no controller is reachable. Raises StateUnavailable."""
        await first_done(self._applier.secrets.restore(), stop.wait())
        await self._commands.recover()
        self._try_write(self._reporter.report_new_components)
        fence = self._identity.fence
        self._log.info(
            "agent_started",
            version=AGENT_VERSION,
            source=self._identity.source,
            domain=self._identity.domain,
            fence=fence and format_fence(fence),
            backlog=self._backlog.waiting,
        )
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._connection.run(stop))
            tasks.create_task(self._schedule.run(stop, renew))
            tasks.create_task(self._commands.run(stop))
            tasks.create_task(self._applier.run(stop))
            tasks.create_task(self._applier.secrets.run(stop, self._report_change))
            tasks.create_task(self._prefetcher.run(stop))
            tasks.create_task(self._components.run(stop, self._report_change, self._report_update))
            tasks.create_task(first_done(self._attestations.run(stop), stop.wait()))
            tasks.create_task(self._reporter.run(stop, self._settings.report_interval_s))
            if self._settings.event_socket:
                path, events = self._settings.event_socket, self._reporter.events
                tasks.create_task(serve_events(path, events, stop))
        self._log.info("agent_stopped", backlog=self._backlog.waiting)

    def report(self) -> None:
        """Reports the node's actual state immediately if it has changed. Raises StateUnavailable."""
        self._reporter.report_actual_state()

    def _restart(self) -> None:
        if self._restart_process is None:
            raise CommandRejected("the agent is embedded in another process and cannot restart")
        # Stop the link first, so that the restart command's result is sent by the restarted agent.
        self._link.stop(self._clock.monotonic_s())
        self._commands.drop_waiting()
        self._restart_process()

    def _report_change(self) -> None:
        self._try_write(self.report)

    def _report_update(self, component: str, update: Update) -> None:
        values = {
            "component": component,
            "version": update.target.version,
            "previous_version": update.previous.version,
            "state": update.state,
        }
        if update.has_passed_verification:
            event_type, severity = "component_updated", INFO
        else:
            event_type, severity = f"update_{update.state.lower()}", WARNING
        self._reporter.events.emit(event_type, update.reason, values, severity)
        if self._settings.scripts.allow_releases:
            self._reporter.report_soon()  # The catalogue depends on the installed releases.

    def _apply_effect(self, effect: effects.Effect) -> None:
        """Executes one side effect requested by the link state machine."""
        if isinstance(effect, effects.LinkClosed):
            self._link_watch.record_close(effect, self._clock.monotonic_s())
            self._commands.drop_waiting()
            if self._tunnels is not None:
                self._tunnels.close_all()
        match effect:
            case effects.FrameAccepted():
                self._handle_frame(effect.frame, effect.delay_s)
            case effects.StoreFence():
                self._identity.store_fence(effect.fence)
                self._link.on_fence_stored(effect.fence)
                self._log.info("fence_stored", fence=format_fence(effect.fence))
            case effects.LinkClosed(trigger=LinkTrigger.SCHEDULED_DISCONNECT):
                self._log.info("scheduled_connection_closed", controller=effect.address, detail=effect.detail)
            case effects.LinkClosed():
                self._replay = None
                is_rejected = effect.trigger in (LinkTrigger.STALE_FENCE, LinkTrigger.NOT_AUTHENTIC)
                if is_rejected:
                    self._try_write(self._identity.count_rejected_frame)
                if effect.was_established:
                    self._reporter.events.start_outage(effect.detail)
                elif self._certificate is not None and effect.may_be_certificate_error:
                    self._certificate.is_connect_failing.set()
                is_lost = effect.was_established and effect.detail != effects.CERTIFICATE_RENEWED
                log = self._log.warning if is_lost or is_rejected else self._log.info
                log(
                    "link_lost" if effect.was_established else "dial_failed",
                    controller=effect.address,
                    cause=effect.trigger.value,
                    detail=effect.detail,
                )
            case effects.Dial():
                self._welcome, self._frames_signed = nodelink_pb2.Welcome(), 0
                if self._credentials is not None:
                    credentials = self._credentials()
                    self._authenticator = Authenticator(credentials)
                    subject = credentials.identity
                    self._identity.set_issuer(f"{subject.trust_domain}/{subject.domain}", credentials.generations)
                    self._link.on_fence_stored(self._identity.fence)
                self._log.info("dialling", controller=effect.address)

    def _handle_frame(self, frame: nodelink_pb2.ConnectResponse, delay_s: float) -> None:
        """Dispatches a frame received from the controller."""
        match frame.WhichOneof("kind"):
            case "welcome":
                self._on_welcome(frame.welcome)
                self._prefetcher.receive()
                if self._learn_addresses is not None and frame.welcome.HasField("replicas"):
                    self._learn_addresses(frame.welcome.replicas)
            case "replicas" if self._learn_addresses is not None:
                self._learn_addresses(frame.replicas)
            case "trust" if self._certificate is not None:
                self._certificate.apply_trust_bundle(frame.trust)
            case "tunnel" if self._tunnels is not None:
                self._tunnels.receive(frame.tunnel)
            case "custody_offer":
                self._replay = Replay.for_relay_store(self._backlog, self._identity)
                self._log.info("store_and_forward_offered", waiting=self._backlog.waiting)
            case "replay_turn":
                token = self._welcome.session_token
                self._replay = Replay(self._backlog, self._identity, token, frame.replay_turn)
                self._log.info("replay_started", waiting=self._backlog.waiting)
            case "lock_released":
                self._replay = None
                self._log.info("lock_released", backlog=self._backlog.waiting)
                self._reporter.on_reconnected()
                self._queue_results()
            case "isolated":
                self._replay = None
                isolation_notice = frame.isolated
                self._log.error("isolated", reason=isolation_notice.reason, cause=isolation_notice.message)
                self._queue_results()
            case "report_ack":
                self._try_write(lambda: self._backlog.acknowledge(frame.report_ack.sequence))
            case "command":
                self._commands.receive(frame.command, delay_s)
            case "desired_state":
                desired_state, controller_now_s = frame.desired_state, frame.send_time.ToMilliseconds() / 1000 + delay_s
                self._commands.receive_postponed(desired_state.postponed_command)
                self._commands.receive_deadlines(convert_deadlines(desired_state.command_deadlines, controller_now_s))
                desired_state.ClearField("postponed_command")
                desired_state.ClearField("command_deadlines")
                self._applier.receive(desired_state, controller_now_s)
            case "upcoming":
                self._prefetcher.receive(frame.upcoming)
            case "pin_rotations":
                self._try_write(lambda: self._rotations.store(frame.pin_rotations))
            case "cancel":
                self._commands.cancel(frame.cancel)
            case "result_ack":
                self._try_write(lambda: self._ledger.acknowledge(frame.result_ack.command_id))
            case "leave_answer":
                self._schedule.on_leave_answer(frame.leave_answer)
            case "attestation_challenge":
                self._attestations.receive_challenge(frame.fence.controller, frame.attestation_challenge)

    async def _build_frame(self, send: effects.Send) -> nodelink_pb2.ConnectRequest | None:
        """Builds the frame that the link state machine is ready to send. Returns None if there is no data for it."""
        match send:
            case effects.SendHello():
                return _build_request(hello=self._build_hello())
            case effects.SendProof():
                credentials = self._credentials() if self._credentials else None
                node, key = self._settings.node, self._encryption_key
                proof = await build_proof(send, node, self.agent_instance_id, self._identity, key, credentials)
                return _build_request(proof=proof)
            case effects.SendReplayChunk():
                return _build_request(replay_chunk=self._replay and self._replay.next_chunk(send.max_bytes))
            case effects.SendHeartbeat():
                heartbeat = nodelink_pb2.AgentHeartbeat(
                    ping_ms=send.ping_ms,
                    rtt=None if send.rtt_s is None else duration(send.rtt_s),
                    backlog_reports=self._backlog.waiting,
                    nonce=send.nonce,
                )
                return _build_request(heartbeat=heartbeat)
            case effects.SendResult():
                return _build_request(result=self._commands.get_result(send.command_id))
            case effects.SendAttestation():
                return _build_request(attestation=self._attestations.statement(send.nonce))
            case effects.SendReport():
                report = self._try_write(lambda: self._backlog.next_after(send.after))
                return _build_request(report=report)
            case effects.SendChunk():
                data = self._backlog.get_chunk(send.digest)
                if data is None:
                    self._log.error("chunk_missing", digest=send.digest)
                    return None
                chunk = nodelink_pb2.ValueChunk(digest=send.digest, data=data)
                if len(compressed_data := zlib.compress(data)) < len(data):
                    chunk.data, chunk.is_zlib = compressed_data, True
                return _build_request(chunk=chunk)
            case effects.SendLeaveRequest():
                request = nodelink_pb2.LeaveRequest(
                    return_after=duration(send.pause_s), backlog_reports=self._backlog.waiting
                )
                return _build_request(leave_request=request)
            case effects.SendGoodbye():
                return _build_request(goodbye=nodelink_pb2.AgentGoodbye(reason="the agent is shutting down"))

    def _verify_frame(self, frame: nodelink_pb2.ConnectResponse) -> nodelink_pb2.ConnectResponse:
        return frame if self._authenticator is None else self._authenticator.open(frame)

    def _sign_frame(self, frame: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest:
        """Signs a state-changing frame if the link passes through a relay. Returns other frames unchanged."""
        if not self._welcome.signed or frame.WhichOneof("kind") not in SIGNED_KINDS:
            return frame
        frame_bytes = frame.SerializeToString(deterministic=True)
        frame_number = self._frames_signed = self._frames_signed + 1
        signature = self._identity.sign(
            build_signed_frame_message(self._welcome.session_token, frame_number, frame_bytes)
        )
        signed_frame = nodelink_pb2.SignedFrame(frame=frame_bytes, signature=signature, number=frame_number)
        return nodelink_pb2.ConnectRequest(signed=signed_frame)

    def _try_write[T](self, write: Callable[[], T]) -> T | None:
        """Returns the result of `write`, or None if a disk write fails. The controller or agent retries later."""
        try:
            return write()
        except DiskUnwritable as error:
            self._log.error("disk_write_failed", cause=error)
            return None

    def _build_hello(self) -> nodelink_pb2.AgentHello:
        """Builds the first handshake message, which describes the agent's identity, state and capabilities."""
        hello = nodelink_pb2.AgentHello(
            node=self._settings.node,
            agent_version=AGENT_VERSION,
            source=self._identity.source,
            backlog_reports=self._backlog.waiting,
            oldest_report=self._backlog.oldest,
            clock=timestamp(self._clock.wall_us()),
            public_key=self._identity.public_key,
            agent_instance_id=self.agent_instance_id,
            held_commands=self._ledger.list_outstanding_ids(),
            running_changes=nodelink_pb2.RunningChanges(command_ids=self._commands.list_running_changes()),
            has_desired_state=self._applier.has_desired_state,
            desired_state_digest=self._applier.desired_state_digest,
            highest_fence=self._identity.fence,
            resumption=self._link.resumption,
            supports_start_deadlines=True,
            supports_tunnels=self._tunnels is not None,
            supports_upcoming=self._components.is_enabled and not self._settings.connect_interval_s,
            pin_rotations_digest=self._rotations.digest() if self._components.is_enabled else None,
            supports_replicas=self._learn_addresses is not None,
            handshake_timeout=duration(HANDSHAKE_TIMEOUT_S),
        )
        if self._settings.connect_interval_s:
            hello.connect_interval.CopyFrom(duration(self._settings.connect_interval_s))
        if self._certificate is not None:
            hello.trust.CopyFrom(self._certificate.installed_trust())
        if self._authenticator is not None:
            self._authenticator.add_exchange_key(hello)
        return hello

    def _on_welcome(self, welcome: nodelink_pb2.Welcome) -> None:
        """Completes the handshake: drops the reports that the controller has acknowledged, and resends command
        results.
        """
        self._welcome = welcome
        if self._certificate is not None:
            self._certificate.is_connect_failing.clear()
        acknowledged_count = welcome.reports_acknowledged
        if not self._backlog.acknowledged <= acknowledged_count <= self._backlog.numbered:
            expected_range = f"{self._backlog.acknowledged} to {self._backlog.numbered}"
            self._backlog.reset_sequence()
            self._reporter.report_soon()
            self._log.error("sequence_reset", controller_has=acknowledged_count, expected=expected_range)
            raise SequenceReset(
                f"report sequence mismatch: the controller has {acknowledged_count} reports, but the agent "
                f"expected {expected_range}; the node was moved, or one side was restored from a backup"
            )
        self._backlog.acknowledge(acknowledged_count)
        self._identity.store_domain(welcome.domain)
        self._identity.store_linked_program(PROGRAM)
        self._on_linked(self._link.address)
        self._schedule.on_welcome()
        results, backlog = self._queue_results(), self._backlog.waiting
        self._log.info("linked", domain=welcome.domain, backlog=backlog, results=results)
        if not welcome.locked:
            self._reporter.on_reconnected()

    def _queue_results(self) -> int:
        """Queues all command results and notices that the controller may lack, and returns their count."""
        command_ids = self._commands.list_unreported()
        for command_id in command_ids:
            self._link.queue_result(command_id)
        return len(command_ids)

    def _on_attested(self, nonce: bytes) -> None:
        self._link.on_attested(nonce)
        self._connection.wake_writer()

    def _on_result_ready(self, command_id: str) -> None:
        self._link.queue_result(command_id)
        self._connection.wake_writer()


def _build_request(**content: Any) -> nodelink_pb2.ConnectRequest | None:
    """Builds a frame from a single keyword argument. Returns None if the argument is None."""
    return None if None in content.values() else nodelink_pb2.ConnectRequest(**content)
