"""Implements `KafkaConnection` with confluent-kafka.

The library's calls block and cannot be cancelled. Each client therefore has a thread, and long waits are split into
short ones, so that the process can stop promptly. The behaviour that the comments describe was observed with Apache
Kafka 4.4.0 and confluent-kafka 2.16.2.
"""

import asyncio
import errno
import io
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Producer,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, OffsetSpec, ResourceType
from confluent_kafka.cimpl import NewTopic

from souverix.client.connections import MAX_REPLY_BYTES
from souverix.export.port import KafkaFailure, Record, Topic, TopicInfo
from souverix.export.settings import KafkaSection
from souverix.inputs.secrets import read_password
from souverix.inputs.text import InputError

#: Well above the 11 s for which the loss of a partition's leader was seen to pause a transaction. It is also how long
#: an exporter that dies during a transaction delays `read_committed` consumers.
TRANSACTION_TIMEOUT_S = 60.0

#: Timeout for metadata requests.
REQUEST_TIMEOUT_S = 15.0

#: Retries of a metadata request. The first can choose the same broker again, before Kafka has noticed its failure.
REQUEST_RETRIES = 2

#: The longest that a call blocks its thread.
WAIT_STEP_S = 0.2

#: Part of a topic's size limit that is reserved for the framing of a batch and a record.
FRAMING_BYTES = 1024

#: The smallest `max.message.bytes` that leaves space for checkpoints, tombstones and placeholders.
MIN_MESSAGE_BYTES = 4096

_TOPIC_CONFIGS: Mapping[Topic, dict[str, str]] = {
    **{topic: {"cleanup.policy": "compact", "segment.ms": "3600000"} for topic in Topic},
    Topic.AUDIT: {"cleanup.policy": "delete", "retention.ms": "-1"},
    # Kafka never compacts the newest segment, and an exporter reads this whole topic when it starts.
    Topic.CHECKPOINTS: {"cleanup.policy": "compact", "segment.ms": "600000"},
}

_BROKER_LOST_CODES = (KafkaError._TIMED_OUT, KafkaError._TRANSPORT)

#: Advice for librdkafka's connection errors, by a part of their message. The first match applies.
_CONNECTION_ADVICE = {
    "certificate verify failed": "check kafka.ca, and that the broker's certificate contains its host name",
    "ssl.ca.location": "check that kafka.ca contains PEM certificates",
    "SSL alert": "check kafka.certificate and kafka.key",
    "SSL handshake failed": "check that kafka.tls matches the broker's listener",
    "in state SSL_HANDSHAKE": "check that kafka.tls matches the broker's listener",
    "SASL": "check kafka.sasl",
    "Connection refused": "check kafka.brokers, and that the broker is running",
}

_log = logging.getLogger(__name__)

#: Discards librdkafka's own log. Even at level 0, it has a FATAL line for a fenced producer, which only stands by.
_librdkafka_log = _log.getChild("librdkafka")
_librdkafka_log.disabled = True


def build_client_config(settings: KafkaSection) -> dict[str, Any]:
    """Returns the librdkafka properties for connecting to the brokers. Raises `OSError` for an unreadable file."""
    # librdkafka's error would name neither the file nor the cause.
    for setting in ("ca", "certificate", "key"):
        if file := getattr(settings, setting):
            _read_setting_file(setting, Path(file))
    protocol = "SSL" if settings.tls else "PLAINTEXT"
    config = {
        "bootstrap.servers": ",".join(settings.brokers),
        "client.id": "souverix-export",
        "security.protocol": f"SASL_{protocol}" if settings.sasl else protocol,
        "ssl.ca.location": settings.ca,
        "ssl.certificate.location": settings.certificate,
        "ssl.key.location": settings.key,
        # A topic that a broker creates automatically would not be compacted.
        "allow.auto.create.topics": "false",
    }
    if settings.sasl:
        file = settings.sasl.password_file
        try:
            config["sasl.password"] = read_password(io.BytesIO(_read_setting_file("sasl.password_file", file)))
        except InputError as error:
            raise OSError(errno.EILSEQ, f"cannot read kafka.sasl.password_file: {error}", str(file)) from error
        config["sasl.mechanism"] = settings.sasl.mechanism
        config["sasl.username"] = settings.sasl.username
    return {name: value for name, value in config.items() if value}


def _read_setting_file(setting: str, file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise OSError(error.errno, f"cannot read kafka.{setting}: {error.strerror}", str(file)) from error


class ConfluentConnection:
    """A `KafkaConnection`. It connects on first use."""

    def __init__(self, settings: KafkaSection, transactional_id: str) -> None:
        self._settings = settings
        self._transactional_id = transactional_id
        self._names = {topic: f"{settings.topic_prefix}.{topic}" for topic in Topic}
        self._producer: Any = None
        self._producer_thread = ThreadPoolExecutor(1, "kafka-producer")
        self._errors = _ConnectionErrors()
        self._admin_lock = asyncio.Lock()
        self._has_connected = False

    async def describe_topics(self) -> Mapping[Topic, TopicInfo]:
        """Validates and returns the topics that exist."""
        topics = {}
        for topic, name in self._names.items():
            with self._errors.translate(f"describe topic {name}"):
                try:
                    topics[topic] = await self._describe_topic(topic)
                except KafkaException as error:
                    if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                        raise
        return topics

    async def start_writing(self) -> Mapping[Topic, TopicInfo]:
        """Creates missing topics, fences all earlier writers with the same transactional ID, and returns the topics."""
        # A new topic takes a moment to appear on every broker.
        while missing := set(Topic) - set(topics := await self.describe_topics()):
            for topic in sorted(missing):
                await self._create_topic(topic)
            await asyncio.sleep(WAIT_STEP_S)
        limits = [topic_info.max_record_bytes for topic_info in topics.values()]
        with self._errors.translate(f"initialize transactional ID {self._transactional_id}"):
            self._producer = Producer(
                self._build_config()
                | {
                    "transactional.id": self._transactional_id,
                    "transaction.timeout.ms": int(TRANSACTION_TIMEOUT_S * 1000),
                    # Java's partitioner, on which joins in Kafka Streams rely. The default differs.
                    "partitioner": "murmur2_random",
                    "compression.type": "lz4",
                    # Brokers apply their size limit to whole batches.
                    "batch.size": min(limits),
                    "message.max.bytes": max(limits) + FRAMING_BYTES,
                }
            )
            await self._complete(self._producer.init_transactions)
        return topics

    async def commit(self, records: Sequence[Record]) -> None:
        """Writes records in one transaction. After a failure, either all of them or none have been committed."""

        def produce() -> None:
            self._producer.begin_transaction()
            for topic, key, value, headers in records:
                # If this raises an error, the transaction could still be committed, but without the record.
                self._producer.produce(self._names[topic], value, key, headers=list(headers))

        with self._errors.translate("commit a transaction"):
            await asyncio.wrap_future(self._producer_thread.submit(produce))
            await self._complete(self._producer.commit_transaction)

    async def read(self, topic: Topic, key_prefix: str) -> AsyncIterator[tuple[str, bytes | None]]:
        """Yields the key, without the prefix, and the value of each matching record committed before this call."""
        with self._errors.translate(f"read topic {self._names[topic]}"):
            async with aclosing(self._consume(topic, key_prefix.encode())) as records:
                async for record in records:
                    yield record

    async def close(self) -> None:
        """Releases the connection, and tries to abort its open transaction."""

        def release() -> None:
            if self._producer is not None:
                with suppress(KafkaException):  # Kafka aborts the transaction when it times out.
                    self._producer.abort_transaction(WAIT_STEP_S)
            # The clients' destructors block.
            self._producer = None
            self._release_admin()

        released = self._producer_thread.submit(release)
        self._producer_thread.shutdown(wait=False)
        await asyncio.wrap_future(released)

    @cached_property
    def _admin(self) -> AdminClient:
        return AdminClient(self._build_config())

    def _release_admin(self) -> None:
        vars(self).pop("_admin", None)

    def _build_config(self) -> dict[str, Any]:
        # librdkafka would log every failed connection attempt. The error callback keeps the cause instead.
        reporting = {"error_cb": self._errors.add, "log_level": 0, "logger": _librdkafka_log}
        return build_client_config(self._settings) | reporting

    async def _describe_topic(self, topic: Topic) -> TopicInfo:
        name = self._names[topic]
        (description,) = await self._request(AdminClient.describe_topics, TopicCollection([name]))
        (config,) = await self._request(AdminClient.describe_configs, [ConfigResource(ResourceType.TOPIC, name)])
        policy, expected = config["cleanup.policy"].value, _TOPIC_CONFIGS[topic]["cleanup.policy"]
        if policy != expected:
            raise KafkaFailure(f"topic {name} has cleanup.policy={policy} and would lose records; set it to {expected}")
        limit_bytes = int(config["max.message.bytes"].value)
        if limit_bytes < MIN_MESSAGE_BYTES:
            raise KafkaFailure(
                f"topic {name} has max.message.bytes={limit_bytes}; set it to at least {MIN_MESSAGE_BYTES}"
            )
        # Brokers measure after compression, which makes incompressible data slightly larger.
        max_record_bytes = min(limit_bytes * 99 // 100 - FRAMING_BYTES, MAX_REPLY_BYTES)
        return TopicInfo(str(description.topic_id), len(description.partitions), max_record_bytes)

    async def _create_topic(self, topic: Topic) -> None:
        name = self._names[topic]
        partitions = 1 if topic is Topic.CHECKPOINTS else self._settings.partitions
        new_topic = NewTopic(name, partitions, config=_TOPIC_CONFIGS[topic])
        with self._errors.translate(f"create topic {name}"):
            try:
                await self._request(AdminClient.create_topics, [new_topic])
                _log.info("created topic %s", name)
            except KafkaException as error:
                if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                    raise

    async def _consume(self, topic: Topic, prefix: bytes) -> AsyncGenerator[tuple[str, bytes | None]]:
        name = self._names[topic]
        end_offsets = await self._fetch_end_offsets(topic)
        consumer = Consumer(
            self._build_config()
            | {
                "group.id": self._transactional_id,  # Required, but the group is never joined.
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "auto.offset.reset": "earliest",
                "isolation.level": "read_committed",
                "fetch.queue.backoff.ms": 50,
            }
        )
        thread = ThreadPoolExecutor(1, "kafka-consumer")
        try:
            consumer.assign([TopicPartition(name, partition, OFFSET_BEGINNING) for partition in end_offsets])
            progress_s = time.monotonic()
            while end_offsets:
                messages: Any = await asyncio.wrap_future(thread.submit(consumer.consume, 1000, WAIT_STEP_S))
                for message in messages:
                    error, partition = message.error(), message.partition()
                    if error and error.code() != KafkaError._PARTITION_EOF:
                        raise KafkaException(error)
                    if partition not in end_offsets:
                        continue
                    progress_s = time.monotonic()
                    # Commit markers take offsets too, so only the end-of-partition event may reach the end offset.
                    if message.offset() >= end_offsets[partition]:
                        del end_offsets[partition]
                    elif not error and (message.key() or b"").startswith(prefix):
                        key = message.key().removeprefix(prefix).decode(errors="replace")
                        yield key, message.value()
                if time.monotonic() - progress_s > 2 * TRANSACTION_TIMEOUT_S:
                    raise TimeoutError(
                        f"partitions {sorted(end_offsets)} are unavailable, or are blocked by another "
                        "producer's open transaction"
                    )
        finally:
            thread.submit(consumer.close)
            thread.shutdown(wait=False)

    async def _fetch_end_offsets(self, topic: Topic) -> dict[int, int]:
        """Returns the end offset of each partition, including uncommitted records.

        A `read_committed` consumer sees the end of a partition at another exporter's open transaction, and would miss
        the records that this exporter committed after that transaction began.
        """
        partitions = range((await self._describe_topic(topic)).partitions)
        queries = {TopicPartition(self._names[topic], partition): OffsetSpec.latest() for partition in partitions}
        results = await self._request(
            AdminClient.list_offsets, queries, isolation_level=IsolationLevel.READ_UNCOMMITTED
        )
        return {partition: result.offset for partition, result in zip(partitions, results, strict=True)}

    async def _request(
        self, method: Callable[..., Mapping[Any, Future[Any]]], argument: object, **options: object
    ) -> list[Any]:
        """Calls an `AdminClient` method, and returns the result for each item of `argument`.

        The client sends its requests to one arbitrary broker, and keeps waiting for that broker after it has died. A
        retry therefore needs a new client. Until Kafka has answered once, a wrong setting is the more likely cause.
        """
        async with self._admin_lock:
            retries_left = REQUEST_RETRIES if self._has_connected else 0
            while True:
                futures = method(self._admin, argument, request_timeout=REQUEST_TIMEOUT_S, **options)
                while not all(future.done() for future in futures.values()):
                    self._admin.poll(0)  # Delivers connection errors to the callback.
                    await asyncio.sleep(0.01)
                try:
                    results = [future.result() for future in futures.values()]
                except KafkaException as error:
                    if not retries_left or error.args[0].code() not in _BROKER_LOST_CODES:
                        raise
                    retries_left -= 1
                    await asyncio.wrap_future(self._producer_thread.submit(self._release_admin))
                else:
                    self._has_connected = True
                    return results

    async def _complete(self, operation: Callable[[float], None]) -> None:
        """Waits for a transactional operation, which continues in the background when a call times out."""
        deadline_s = time.monotonic() + TRANSACTION_TIMEOUT_S
        while True:
            try:
                return await asyncio.wrap_future(self._producer_thread.submit(operation, WAIT_STEP_S))
            except KafkaException as error:
                if not error.args[0].retriable() or time.monotonic() > deadline_s:
                    raise


class _ConnectionErrors:
    """Explains failures. A wrong password or CA makes requests time out, and only a callback receives the cause."""

    def __init__(self) -> None:
        self._last_cause = ""

    def add(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._last_cause = error.str()

    @contextmanager
    def translate(self, action: str) -> Iterator[None]:
        """Converts the errors in a block to `KafkaFailure`."""
        try:
            yield
        except (OSError, BufferError, UnicodeError) as error:
            raise KafkaFailure(f"failed to {action}: {error}") from error
        except KafkaException as error:
            code, cause = error.args[0].code(), error.args[0].str()
            if code == KafkaError._FENCED:
                cause = "another instance has started, or the transaction timed out"
            elif code == KafkaError._INVALID_ARG:
                cause = _add_advice(cause)
            elif code == KafkaError._TIMED_OUT and self._last_cause:
                cause = _add_advice(self._last_cause)
            elif code == KafkaError._INCONSISTENT and self._last_cause:
                cause = f"records were not delivered: {_add_advice(self._last_cause)}"
            elif code == KafkaError._TIMED_OUT:
                # A listener that expects TLS or SASL just closes the connection, which the callback does not report.
                cause = "timed out; if the brokers are healthy, check kafka.brokers, kafka.tls and kafka.sasl"
            raise KafkaFailure(f"failed to {action}: {cause}") from error
        self._last_cause = ""


def _add_advice(cause: str) -> str:
    for symptom, advice in _CONNECTION_ADVICE.items():
        if symptom in cause:
            return f"{cause}; {advice}"
    return cause
