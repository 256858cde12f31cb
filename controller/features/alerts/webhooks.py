"""Posts changes of attention items to a receiver, as the Standard Webhooks specification 1.0 describes.

Each message is stored before it is sent, and sent until the receiver accepts it, always with the same id.
"""

from __future__ import annotations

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
from controller.features.alerts.announcements import Announcements, EventType
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.items import ItemReader, is_known
from controller.features.attention.marks import MarkState
from controller.features.attention.queue import Item
from controller.fleet.attention.rules import KIND_NAMES
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.sync.backoff import Backoff
from souverix.dial.proxies import httpx_options
from souverix.internal.v1 import receivers_pb2

_log = logging.getLogger(__name__)

#: Seconds between two polls of the attention queue.
POLL_INTERVAL_S = 1.0

#: Time limit for an answer, in seconds. Receivers should store a message first, and work on it later.
TIMEOUT_S = 15.0

#: After five minutes, a receiver that is back gets what waits. The first repetition is for a short fault.
BACKOFF = Backoff(initial_ms=1_000, maximum_ms=300_000)

#: How long a message is repeated that the receiver refuses, although others may be accepted.
MAX_REFUSED_MS = 24 * 3600 * 1000

#: Messages sent before the record is stored. After a crash, at most these are sent again.
MESSAGES_PER_SAVE = 20

#: Answers that refuse a message. With all others, the receiver may accept it later.
REFUSALS = frozenset(range(400, 500)) - {408, 425, 429}

#: Shortest secret of the specification, in bytes.
MIN_SECRET_BYTES = 24

_SECRET_PREFIX = "whsec_"  # noqa: S105 what all secrets begin with


def read_secrets(path: Path) -> list[bytes]:
    """Returns the secrets in a file, one a line. Raises `OSError`, and `ValueError` if one is invalid."""
    secrets = []
    for line in path.read_text("utf-8").split():
        try:
            secret = base64.b64decode(line.removeprefix(_SECRET_PREFIX), validate=True)
        except binascii.Error as error:
            raise ValueError(f"{path} holds a secret that is not base64") from error
        if len(secret) < MIN_SECRET_BYTES:
            raise ValueError(f"{path} holds a secret of less than {MIN_SECRET_BYTES} bytes")
        secrets.append(secret)
    if not secrets:
        raise ValueError(f"{path} is empty")
    return secrets


def signed_headers(secrets: list[bytes], id_: str, now_s: int, body: bytes) -> dict[str, str]:
    """Returns the headers that identify and sign a message, with one signature for each secret."""
    signed = b"%s.%d.%s" % (id_.encode(), now_s, body)
    signatures = (base64.b64encode(hmac.digest(s, signed, hashlib.sha256)) for s in secrets)
    return {
        "webhook-id": id_,
        "webhook-timestamp": str(now_s),
        "webhook-signature": " ".join(f"v1,{each.decode()}" for each in signatures),
        "content-type": "application/json",
    }


class Webhook:
    """The messages for one receiver. Raises `ConfigError` if a file cannot be used."""

    def __init__(self, replica: Replica, feed: AttentionFeed, settings: WebhookSection) -> None:
        self.name = f"webhook/{settings.name}"
        self._replica = replica
        self._feed = feed
        self._settings = settings
        self._reader = ItemReader(
            feed.queue, feed.weights, replica.state, lambda: current_freshness(replica)
        )
        self._kinds = frozenset(settings.kinds or KIND_NAMES.values())
        self._announced = Announcements(receivers_pb2.WebhookRecord(), settings.delay_s)
        try:
            read_secrets(settings.secret_file)
            self._tls_context = ssl.create_default_context(cafile=settings.ca or None)
        except (OSError, ValueError) as error:
            raise ConfigError(f"the files of {self.name} cannot be used: {error}") from error

    def waits_s(self) -> float:
        """Returns for how long the oldest message has waited; 0 if none waits."""
        times = [each.time.ToMilliseconds() for each in self._announced.waiting]
        return max(0.0, (wall_clock_ms() - min(times)) / 1000) if times else 0.0

    async def run(self, journal: Journal) -> None:
        """Sends messages until cancelled. Raises `LogUnavailable` if the record cannot be read."""
        record = DurableRecord(self._replica.log, journal, self.name)
        webhook_record = receivers_pb2.WebhookRecord.FromString(await record.load())
        announced = self._announced = Announcements(webhook_record, self._settings.delay_s)
        failures, next_s, logged_error = 0, 0.0, ""
        proxy = httpx_options(self._settings.url, os.environ)
        async with httpx.AsyncClient(verify=self._tls_context, timeout=TIMEOUT_S, **proxy) as http:
            while True:
                if self._enqueue_changes():
                    await record.store(announced.record().SerializeToString())
                if not announced.waiting or time.monotonic() < next_s:
                    await asyncio.sleep(POLL_INTERVAL_S)
                    continue
                problem = await self._send_some(http)
                await record.store(announced.record().SerializeToString())
                if problem and problem != logged_error:
                    _log.warning(
                        "webhook delivery failed; will retry",
                        extra={"to": self.name, "error": problem},
                    )
                elif logged_error and not problem:
                    _log.warning("webhook receiver reachable again", extra={"to": self.name})
                logged_error = problem
                failures = failures + 1 if problem else 0
                if problem:
                    pause_ms = BACKOFF.delay_ms(failures - 1, random.random())  # noqa: S311 jitter
                    next_s = time.monotonic() + pause_ms / 1000

    # Finding changes.

    def _enqueue_changes(self) -> bool:
        """Adds messages for what has changed. Returns whether there may be any."""
        queue, announced, now_ms = self._feed.queue, self._announced, wall_clock_ms()
        messages = []
        for event_type, id_ in announced.due(
            self._items(now_ms),
            queue,
            time.monotonic(),
            complete=self._feed.has_caught_up,
            may_exist=self._feed.may_exist,
        ):
            message = announced.open.get(id_)
            if event_type is not EventType.ENDED and (item := queue.get(id_)) is not None:
                scored = self._reader.score(item, now_ms, self._replica.state)
                message = next(self._reader.messages([scored]))
            if message is not None:
                messages.append((event_type, message, f"msg_{uuid.uuid4().hex}"))
        announced.enqueue(messages, now_ms)
        return bool(messages)

    def _items(self, now_ms: int) -> Iterator[Item]:
        """Yields the items that the receiver wants to know of, and that nobody has acknowledged or snoozed."""
        min_severity = SEVERITIES[self._settings.min_severity]
        freshness = current_freshness(self._replica)
        for item in self._feed.queue.items():
            if (
                item.severity >= min_severity
                and item.kind.name in self._kinds
                and is_known(item, freshness)
            ):
                scored = self._reader.score(item, now_ms, self._replica.state)
                if scored.state is MarkState.OPEN:
                    yield item

    # Sending.

    async def _send_some(self, http: httpx.AsyncClient) -> str:
        """Sends some of the waiting messages. Returns why one was not accepted, or an empty text."""
        for _ in range(MESSAGES_PER_SAVE):
            message = self._announced.next()
            if message is None:
                break
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    status = await self._post(http, message)
            except (OSError, ValueError, httpx.HTTPError) as error:
                return f"{type(error).__name__}: {error}"
            if not 200 <= status < 300:
                if status in REFUSALS:
                    self._postpone(message, status)
                return f"it answers {status}"
            self._announced.done(message)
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
        headers = signed_headers(secrets, message.id, int(time.time()), body)
        # The body of the answer is of no interest, and may be long.
        async with http.stream(
            "POST", self._settings.url, content=body, headers=headers
        ) as response:
            return response.status_code

    def _postpone(self, message: receivers_pb2.WebhookMessage, status: int) -> None:
        """Lets the other messages go first. Gives a message up that was refused for too long."""
        if wall_clock_ms() - message.time.ToMilliseconds() < MAX_REFUSED_MS:
            self._announced.postpone(message)
            return
        _log.error(
            "dropping a webhook message that was refused for a day",
            extra={"to": self.name, "item": message.item.name, "status": status},
        )
        self._announced.done(message)
