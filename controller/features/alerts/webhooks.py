"""Posts attention item changes to a webhook, following the Standard Webhooks specification 1.0.

Each message is persisted before it is sent, and is retried with the same ID until the receiver accepts it.
"""

import asyncio
import base64
import binascii
import hashlib
import hmac
import json
import logging
import os
import random
import ssl
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import httpx
from google.protobuf.json_format import MessageToDict

from controller.config.receivers import SEVERITIES, WebhookSection
from controller.config.sections import ConfigError
from controller.features.alerts.announcements import Announcements, WebhookEventType
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.items import ItemReader, is_status_known
from controller.features.attention.marks import MarkState
from controller.features.attention.queue import QueueItem
from controller.fleet.attention.rules import KIND_NAMES
from controller.replica.durable_record import DurableRecord, parse_record
from controller.replica.journal import Journal
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.sync.backoff import Backoff
from souverix.dial.proxies import httpx_options
from souverix.inputs.text import InputError, decode_text
from souverix.internal.v1 import receivers_pb2

_log = logging.getLogger(__name__)

#: Interval between polls of the attention queue, in seconds.
POLL_INTERVAL_S = 1.0

#: HTTP response timeout, in seconds. Receivers should store a message and process it asynchronously.
TIMEOUT_S = 15.0

#: Retry backoff. The first retry is quick, and delivery resumes within five minutes after a long outage.
BACKOFF = Backoff(initial_ms=1_000, maximum_ms=300_000)

#: How long a rejected message is retried before it is dropped.
MAX_REJECTED_AGE_MS = 24 * 3600 * 1000

#: Maximum number of messages sent between saves, which limits the number of duplicates after a crash.
MESSAGES_PER_SAVE = 20

#: HTTP status codes that reject a specific message. All other errors are treated as transient.
REJECTION_STATUSES = frozenset(range(400, 500)) - {408, 425, 429}

#: Minimum secret length required by the specification, in bytes.
MIN_SECRET_BYTES = 24

_SECRET_PREFIX = "whsec_"  # noqa: S105 only a prefix


def read_secrets(path: Path) -> list[bytes]:
    """Reads the signing secrets from a file that contains one secret per line.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If the file is empty or a secret is invalid.
    """
    try:
        text = decode_text(path.read_bytes())
    except InputError as error:
        raise ValueError(f"{path}: {error}") from error
    secrets = []
    for line in text.split():
        try:
            secret = base64.b64decode(line.removeprefix(_SECRET_PREFIX), validate=True)
        except binascii.Error as error:
            raise ValueError(f"{path} contains a secret that is not valid base64") from error
        if len(secret) < MIN_SECRET_BYTES:
            raise ValueError(f"{path} contains a secret shorter than {MIN_SECRET_BYTES} bytes")
        secrets.append(secret)
    if not secrets:
        raise ValueError(f"{path} is empty")
    return secrets


def build_signed_headers(secrets: list[bytes], message_id: str, now_s: int, body: bytes) -> dict[str, str]:
    """Builds the HTTP headers that identify and sign a webhook message.

    Args:
        secrets: The HMAC keys. One signature is added per key, which allows key rotation.
        message_id: The message ID, which stays the same across retries.
        now_s: The time of this delivery attempt, in seconds since the epoch.
        body: The request body to sign.
    """
    signed_content = b"%s.%d.%s" % (message_id.encode(), now_s, body)
    signatures = (base64.b64encode(hmac.digest(secret, signed_content, hashlib.sha256)) for secret in secrets)
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(now_s),
        "webhook-signature": " ".join(f"v1,{signature.decode()}" for signature in signatures),
        "content-type": "application/json",
    }


class Webhook:
    """Delivers alerts to one webhook. The constructor raises `ConfigError` if the secret or CA file is unusable."""

    def __init__(self, replica: Replica, feed: AttentionFeed, settings: WebhookSection) -> None:
        self.name = f"webhook/{settings.name}"
        self._replica = replica
        self._feed = feed
        self._settings = settings
        self._reader = ItemReader(feed.queue, feed.weights, replica.state, lambda: get_current_freshness(replica))
        self._kinds = frozenset(settings.kinds or KIND_NAMES.values())
        self._announcements = Announcements(receivers_pb2.WebhookRecord(), settings.delay_s)
        try:
            read_secrets(settings.secret_file)
            self._tls_context = ssl.create_default_context(cafile=settings.ca or None)
        except (OSError, ValueError) as error:
            raise ConfigError(f"failed to load the secret or CA file for {self.name}: {error}") from error

    def delivery_delay_s(self) -> float:
        """Returns the age of the oldest undelivered message in seconds, or 0 if no messages are pending."""
        times = [message.time.ToMilliseconds() for message in self._announcements.pending_messages]
        return max(0.0, (wall_clock_ms() - min(times)) / 1000) if times else 0.0

    async def run(self, journal: Journal) -> None:
        """Sends messages until cancelled. Raises `LogUnavailable` if the persisted delivery state cannot be read."""
        record = DurableRecord(self._replica.log, journal, self.name)
        webhook_record = parse_record(receivers_pb2.WebhookRecord, self.name, await record.load())
        announcements = self._announcements = Announcements(webhook_record, self._settings.delay_s)
        failure_count, next_attempt_s, logged_error = 0, 0.0, ""
        proxy_options = httpx_options(self._settings.url, os.environ)
        async with httpx.AsyncClient(verify=self._tls_context, timeout=TIMEOUT_S, **proxy_options) as http:
            while True:
                if self._enqueue_changes():
                    await record.store(announcements.to_record().SerializeToString())
                if not announcements.pending_messages or time.monotonic() < next_attempt_s:
                    await asyncio.sleep(POLL_INTERVAL_S)
                    continue
                problem = await self._send_pending(http)
                await record.store(announcements.to_record().SerializeToString())
                if problem and problem != logged_error:
                    _log.warning("webhook delivery failed; will retry", extra={"to": self.name, "error": problem})
                elif logged_error and not problem:
                    _log.warning("webhook receiver reachable again", extra={"to": self.name})
                logged_error = problem
                failure_count = failure_count + 1 if problem else 0
                if problem:
                    backoff_ms = BACKOFF.delay_ms(failure_count - 1, random.random())  # noqa: S311 jitter
                    next_attempt_s = time.monotonic() + backoff_ms / 1000

    # Change detection.

    def _enqueue_changes(self) -> bool:
        """Queues the notifications that are due. Returns whether any were due."""
        queue, announcements, now_ms = self._feed.queue, self._announcements, wall_clock_ms()
        messages = []
        for event_type, item_id in announcements.due_notifications(
            self._iter_matching_items(now_ms),
            queue,
            time.monotonic(),
            complete=self._feed.has_caught_up,
            may_exist=self._feed.may_exist,
        ):
            message = announcements.open_items.get(item_id)
            if event_type is not WebhookEventType.ENDED and (item := queue.get(item_id)) is not None:
                scored_item = self._reader.score(item, now_ms, self._replica.state)
                message = next(self._reader.to_messages([scored_item]))
            if message is not None:
                messages.append((event_type, message, f"msg_{uuid.uuid4().hex}"))
        announcements.enqueue(messages, now_ms)
        return bool(messages)

    def _iter_matching_items(self, now_ms: int) -> Iterator[QueueItem]:
        """Yields the items that match the webhook's filters and are neither acknowledged nor snoozed."""
        min_severity = SEVERITIES[self._settings.min_severity]
        freshness = get_current_freshness(self._replica)
        for item in self._feed.queue.items():
            if item.severity >= min_severity and item.kind.name in self._kinds and is_status_known(item, freshness):
                scored_item = self._reader.score(item, now_ms, self._replica.state)
                if scored_item.state is MarkState.OPEN:
                    yield item

    # Delivery.

    async def _send_pending(self, http: httpx.AsyncClient) -> str:
        """Sends up to `MESSAGES_PER_SAVE` pending messages. Returns the first delivery error, or an empty string."""
        for _ in range(MESSAGES_PER_SAVE):
            message = self._announcements.next_message()
            if message is None:
                break
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    status = await self._post(http, message)
            except (OSError, ValueError, httpx.HTTPError) as error:
                return f"{type(error).__name__}: {error}"
            if not 200 <= status < 300:
                if status in REJECTION_STATUSES:
                    self._postpone(message, status)
                return f"receiver returned HTTP {status}"
            self._announcements.remove(message)
        return ""

    async def _post(self, http: httpx.AsyncClient, message: receivers_pb2.WebhookMessage) -> int:
        document = {
            "type": message.type,
            "timestamp": message.time.ToJsonString(),
            "controller": self._replica.config.controller.id,
            "data": MessageToDict(message.item),
        }
        body = json.dumps(document).encode()
        secrets = read_secrets(self._settings.secret_file)
        headers = build_signed_headers(secrets, message.id, int(time.time()), body)
        # Use streaming to avoid reading the response body, which is unused and may be large.
        async with http.stream("POST", self._settings.url, content=body, headers=headers) as response:
            return response.status_code

    def _postpone(self, message: receivers_pb2.WebhookMessage, status: int) -> None:
        """Moves a rejected message to the back of the queue, or drops it if it is older than `MAX_REJECTED_AGE_MS`."""
        if wall_clock_ms() - message.time.ToMilliseconds() < MAX_REJECTED_AGE_MS:
            self._announcements.postpone(message)
            return
        _log.error(
            "dropping a webhook message that is still rejected after 24 hours",
            extra={"to": self.name, "item": message.item.name, "status": status},
        )
        self._announcements.remove(message)
