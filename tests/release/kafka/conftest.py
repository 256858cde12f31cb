"""One Kafka broker that most tests share. Each test has its own topic prefix."""

import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient

from souverix.export.kafka import ConfluentConnection
from souverix.export.settings import KafkaSection
from tests.release.kafka.topics import PASSWORD, SOURCE, Connect
from tests.support.builders.certificates import CertificateTree
from tools.lab.kafka import JARS, KafkaCluster


@pytest.fixture(scope="package", autouse=True)
def _require_kafka() -> None:
    if not JARS.exists():
        pytest.skip("Kafka is missing; run `python3 tools/install.py kafka`")


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory, certificate_tree: CertificateTree) -> Iterator[KafkaCluster]:
    """A broker with every kind of listener. ACLs apply only to the SASL user `restricted`."""
    files = certificate_tree.controller("global")
    security = "org.apache.kafka.common.security"
    scram = f"{security}.scram.ScramLoginModule required;"
    users = f'user_admin="{PASSWORD}" user_restricted="{PASSWORD}"'
    properties = {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": files.certificate,
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": files.roots,
        "ssl.principal.mapping.rules": "RULE:^.*$/admin/",
        "listener.name.mtls.ssl.client.auth": "required",
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        "listener.name.sasl.plain.sasl.jaas.config": f"{security}.plain.PlainLoginModule required {users};",
        "listener.name.sasl.scram-sha-256.sasl.jaas.config": scram,
        "listener.name.sasl.scram-sha-512.sasl.jaas.config": scram,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS;User:admin",
    }
    listeners = {"TLS": "SSL", "MTLS": "SSL", "SASL": "SASL_SSL"}
    with KafkaCluster(tmp_path_factory.mktemp("kafka"), 1, listeners, properties) as running:
        yield running


@pytest.fixture
def admin(cluster: KafkaCluster) -> AdminClient:
    """An administrator's client."""
    return AdminClient({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})


@pytest.fixture
def prefix() -> str:
    """This test's topic prefix."""
    return f"test-{uuid.uuid4().hex[:8]}"


@pytest.fixture
async def connect(cluster: KafkaCluster, prefix: str) -> AsyncIterator[Connect]:
    """Opens the exporter's connection to a listener. Keyword arguments override its settings."""
    async with AsyncExitStack() as connections:

        def open_connection(listener: str = "PLAINTEXT", **overrides: Any) -> ConfluentConnection:
            brokers = tuple(cluster.addresses(listener))
            settings = KafkaSection(brokers, prefix, partitions=1, tls=listener != "PLAINTEXT")
            connection = ConfluentConnection(replace(settings, **overrides), f"{prefix}.{SOURCE}")
            connections.push_async_callback(_close, connection)
            return connection

        yield open_connection


async def _close(connection: ConfluentConnection) -> None:
    with suppress(RuntimeError):  # The test has already closed it.
        await connection.close()
