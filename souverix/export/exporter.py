"""Runs the feeds, restarts them after a Kafka failure, and keeps one instance per domain active.

A new instance fences the previous one at once. Kafka reports a transaction timeout with the same error, so an instance
cannot tell from the error whether it was replaced. The active instance therefore commits a heartbeat, which an
instance reads after any failure:

| The last heartbeat is            | Meaning                        | Action                 |
|----------------------------------|--------------------------------|------------------------|
| its own, or there is none        | nothing replaced this instance | resume                 |
| another instance's, and changing | that instance is active        | stand by               |
| another instance's, unchanged    | that instance has stopped      | fence it and take over |

No instance resumes while its domain is marked as retired (see `withdrawals`).

A heartbeat changes only while the feeds make progress, so an instance that has lost its controller counts as stopped.
Heartbeats only prevent two instances from fencing each other repeatedly. Correctness relies on Kafka's fencing alone.
"""

import asyncio
import logging
import math
import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace

from souverix.client import ApiError, AsyncClient, ClientError, Context, StatusCode
from souverix.client.client import create_renewer
from souverix.client.renewal import TRUST_BUNDLE_TIMEOUT_S
from souverix.export.feeds import RETRY_DELAY_S, Session, check_partitions, create_feeds
from souverix.export.metrics import ExportMetrics
from souverix.export.outbox import HEARTBEAT, RETIRED, Outbox, read_checkpoints
from souverix.export.port import KafkaConnection, KafkaFailure, Topic, TopicInfo
from souverix.export.settings import ExportSettings, KafkaSection
from souverix.export.withdrawals import Withdrawals
from souverix.tasks import first_done
from souverix.telemetry.port import Telemetry
from souverix.trust.files import TrustFiles
from souverix.v1 import audit_pb2, controller_pb2, domain_pb2

#: Interval between heartbeats. A fenced producer learns of it only when it writes.
HEARTBEAT_INTERVAL_S = 10.0

#: A standby takes over if the heartbeat has not changed for this long.
TAKEOVER_AFTER_S = 60.0

#: Interval between checks for changed topics, retirements, CA rotations, and a certificate that is due for renewal.
CHECK_INTERVAL_S = 30.0


_log = logging.getLogger(__name__)


def explain_error(error: ClientError) -> str:
    """Returns the error's message, followed by the settings to check if no controller API responded."""
    # The client's own advice names the options of `souverixctl`.
    if isinstance(error, ApiError) and not error.reason:
        if error.code is StatusCode.UNIMPLEMENTED:
            return f"{error.address} does not serve the API; check that controller.addresses has no enrollment port"
        if error.code is StatusCode.UNAVAILABLE:
            return (
                f"{error.message.rstrip('.')}; check that the controller is running, and that controller.addresses "
                "and controller.server_name are correct"
            )
    return error.message


class Exporter:
    """One instance of `souverix-export`.

    Args:
        settings: The configuration.
        connect: Opens a Kafka connection with the given transactional ID.

    Raises:
        ClientError, TrustError: If the controller credentials cannot be loaded.
    """

    def __init__(self, settings: ExportSettings, connect: Callable[[KafkaSection, str], KafkaConnection]) -> None:
        controller = settings.controller
        self._settings = settings
        self._context = Context(
            server=",".join(controller.addresses),
            tls=str(controller.tls),
            server_name=controller.server_name,
            retry_for_s=RETRY_DELAY_S,
            auto_renew=False,  # A standby has no open client, so `_renew_certificate` renews instead.
        )
        identity = TrustFiles.in_directory(controller.tls).read().identity
        self._context.credentials()
        self._user = identity
        #: The exporter's identity, with which all its keys start.
        self.source = f"{identity.trust_domain}/{settings.domain}"
        self._open_connection = connect
        self._instance_id = uuid.uuid4().hex

    def _connect(self, domain: str) -> KafkaConnection:
        """Opens a connection with the transactional ID of a domain's exporter."""
        kafka = self._settings.kafka
        return self._open_connection(kafka, f"{kafka.topic_prefix}.{self._user.trust_domain}/{domain}")

    async def check_controller(self) -> domain_pb2.Domain:
        """Returns the domain, if the controller serves it and grants the auditor role. Raises `ClientError`."""
        async with AsyncClient(self._context, _log.debug) as client:
            await client.call(audit_pb2.ListAuditEntriesRequest(domain=self._settings.domain, page_size=1))
            # The audit log can be listed for a domain that does not exist.
            return (await client.call(domain_pb2.GetDomainRequest(name=f"domains/{self._settings.domain}"))).domain

    async def find_renewal_problem(self) -> str | None:
        """Returns why the controller will not renew the certificate, or `None` if it will. Raises `ClientError`."""
        async with AsyncClient(self._context, _log.debug) as client:
            site = await client.call(controller_pb2.GetSiteRequest())
        if site.domain == self._user.domain:
            return None
        return (
            f"{self._user.principal} is enrolled in {self._user.domain}, so the controller of {site.domain} "
            "cannot renew its certificate; enroll again with a token from: "
            f"souverixctl create token {site.domain} --user {self._user.name}"
        )

    async def check_kafka(self) -> Mapping[Topic, TopicInfo]:
        """Validates and returns the existing topics, without fencing another instance. Raises `KafkaFailure`."""
        kafka = self._connect(self._settings.domain)
        try:
            topics = await kafka.describe_topics()
            if Topic.CHECKPOINTS in topics:
                checkpoints = await read_checkpoints(kafka, self.source)
                check_partitions(self._settings.kafka.topic_prefix, topics, checkpoints)
            return topics
        finally:
            await kafka.close()

    async def run(self, telemetry: Telemetry) -> None:
        """Exports until it is cancelled. Failures of the controller and of Kafka are logged and retried."""
        metrics = ExportMetrics(telemetry)
        withdrawals = Withdrawals(self._settings, self._context, self._user.trust_domain, metrics, self._connect)
        await first_done(self._run_sessions(metrics), withdrawals.run(CHECK_INTERVAL_S), self._renew_certificate())

    async def _run_sessions(self, metrics: ExportMetrics) -> None:
        was_active = False
        while True:
            kafka = self._connect(self._settings.domain)
            try:
                if was_active:
                    await self._stand_by(kafka, metrics)
                # An instance that cannot export must not fence one that can.
                domain = await self.check_controller()
                if problem := await self.find_renewal_problem():
                    _log.warning("%s", problem)
                topics = await kafka.start_writing()
                was_active = True
                await self._run_session(kafka, topics, metrics, list(domain.path))
            except ClientError as error:
                _log.error("failed to read from the controller; retrying: %s", explain_error(error))
            except KafkaFailure as error:
                _log.error("the export was interrupted; retrying: %s", error)
            finally:
                metrics.last_commit_s = -math.inf
                await kafka.close()
            await asyncio.sleep(RETRY_DELAY_S)

    async def _stand_by(self, kafka: KafkaConnection, metrics: ExportMetrics) -> None:
        """Returns when no other instance is active, and the domain is not retired."""
        previous = None
        while Topic.CHECKPOINTS in await kafka.describe_topics():
            checkpoints = await read_checkpoints(kafka, self.source)
            if RETIRED in checkpoints:
                _log.warning("domain %s is retired, so it is not exported; remove this exporter", self._settings.domain)
                metrics.as_of_s.clear()
                await asyncio.sleep(TAKEOVER_AFTER_S)
                continue
            heartbeat = checkpoints.get(HEARTBEAT)
            if not heartbeat or heartbeat["instance"] == self._instance_id:
                return
            if heartbeat == previous:
                _log.warning("instance %s has stopped exporting; taking over", heartbeat["instance"])
                return
            if previous is None:
                _log.warning("replaced by instance %s; standing by", heartbeat["instance"])
                metrics.as_of_s.clear()
            previous = heartbeat
            await asyncio.sleep(TAKEOVER_AFTER_S)

    async def _run_session(
        self, kafka: KafkaConnection, topics: Mapping[Topic, TopicInfo], metrics: ExportMetrics, domain_path: list[str]
    ) -> None:
        """Exports until a topic changes, unless the domain is retired. Raises `KafkaFailure`."""
        outbox = Outbox(kafka, self.source, metrics)

        async def send_heartbeats() -> None:
            while True:
                heartbeat = {"instance": self._instance_id, "time_s": outbox.progress_s, "path": domain_path}
                await outbox.put((), {HEARTBEAT: heartbeat})
                await asyncio.sleep(HEARTBEAT_INTERVAL_S)

        async def run_feeds() -> None:
            checkpoints = await read_checkpoints(kafka, self.source)
            if RETIRED in checkpoints:
                return
            session = Session(self._settings, self._context, self.source, metrics, kafka, outbox, topics, checkpoints)
            feeds = create_feeds(session)
            _log.info("exporting %s as instance %s", self.source, self._instance_id)
            await first_done(*(feed.run() for feed in feeds))

        async def wait_for_topic_change() -> None:
            current_topics = topics
            while current_topics == topics:
                await asyncio.sleep(CHECK_INTERVAL_S)
                current_topics = await kafka.describe_topics()
            _log.warning("a topic was deleted or reconfigured; restarting the export")

        await first_done(outbox.run(), send_heartbeats(), run_feeds(), wait_for_topic_change())

    async def _renew_certificate(self) -> None:
        rotation_context = replace(self._context, retry_for_s=0, timeout_s=TRUST_BUNDLE_TIMEOUT_S)
        while True:
            await asyncio.to_thread(create_renewer(self._context).renew_if_due, _log.warning)
            await asyncio.sleep(CHECK_INTERVAL_S)
            # Each step of a CA rotation waits for this user, and `renew_if_due` checks only once per hour.
            await asyncio.to_thread(create_renewer(rotation_context).apply_ca_rotations, _log.debug)
