"""TLS, mTLS, SASL and ACLs work, and each mistake in them is explained."""

from pathlib import Path

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AdminClient,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from souverix.export import kafka
from souverix.export.port import KafkaFailure, Record, Topic
from souverix.export.settings import SaslSection
from souverix.trust.identity import Kind
from tests.release.kafka.topics import PASSWORD, Connect, read_back, wait_for_results
from tests.support.builders.certificates import CertificateTree
from tools.lab.waiting import wait_until

#: The ACLs that docs/use/kafka.md lists. Each applies to the names that start with the topic prefix.
DOCUMENTED_ACLS = [
    ("topic", "create"),
    ("topic", "describe_configs"),
    ("topic", "read"),
    ("topic", "write"),
    ("transactional_id", "write"),
    ("group", "describe"),
]


@pytest.fixture
def ca(certificate_tree: CertificateTree) -> str:
    return str(certificate_tree.controller("global").roots)


@pytest.fixture
def password_file(tmp_path: Path) -> Path:
    path = tmp_path / "password"
    path.write_text(f"{PASSWORD}\n")
    return path


async def write_and_read(connection: kafka.ConfluentConnection) -> None:
    await connection.start_writing()
    await connection.commit([Record(Topic.NODES, "key", b"value")])
    assert await read_back(connection) == [("key", b"value")]


async def expect_failure(connection: kafka.ConfluentConnection, cause: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kafka, "REQUEST_TIMEOUT_S", 5.0)
        with pytest.raises(KafkaFailure, match=cause) as failure:
            await connection.describe_topics()
    assert PASSWORD not in str(failure.value)


def grant(admin: AdminClient, prefix: str, acls: list[tuple[str, str]]) -> None:
    bindings = [
        AclBinding(resource, f"{prefix}.", "prefixed", "User:restricted", "*", operation, "allow")
        for resource, operation in acls
    ]
    wait_for_results(admin.create_acls(bindings))
    query = AclBindingFilter("any", f"{prefix}.", "prefixed", "User:restricted", "*", "any", "any")
    wait_until(lambda: len(admin.describe_acls(query).result()) == len(acls), "the ACLs apply")


async def test_tls(connect: Connect, ca: str) -> None:
    await write_and_read(connect("TLS", ca=ca))


@pytest.mark.parametrize("kind", [Kind.CONTROLLER, Kind.USER])
async def test_mtls(connect: Connect, ca: str, certificate_tree: CertificateTree, kind: Kind) -> None:
    """The broker also shows that Java accepts a child domain's chain, whose CAs have name constraints."""
    files = certificate_tree.leaf("edge-zone-a1", kind, "client")
    await write_and_read(connect("MTLS", ca=ca, certificate=str(files.certificate), key=str(files.key)))


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
async def test_sasl(connect: Connect, admin: AdminClient, ca: str, password_file: Path, mechanism: str) -> None:
    if mechanism != "PLAIN":
        hashing = ScramCredentialInfo(ScramMechanism[mechanism.replace("-", "_")], 4096)
        user = UserScramCredentialUpsertion("admin", hashing, PASSWORD.encode())
        wait_for_results(admin.alter_user_scram_credentials([user]))

    await write_and_read(connect("SASL", ca=ca, sasl=SaslSection(mechanism, "admin", password_file)))


async def test_wrong_password(connect: Connect, ca: str, tmp_path: Path) -> None:
    password_file = tmp_path / "password"
    password_file.write_text(f"in{PASSWORD}")
    sasl = SaslSection("PLAIN", "admin", password_file)
    await expect_failure(connect("SASL", ca=ca, sasl=sasl), "Invalid username or password")


async def test_missing_password(connect: Connect, ca: str) -> None:
    await expect_failure(connect("SASL", ca=ca), r"kafka\.sasl")


async def test_wrong_ca(connect: Connect, tmp_path: Path) -> None:
    other_ca = str(CertificateTree(tmp_path).controller("global").roots)
    await expect_failure(connect("TLS", ca=other_ca), r"certificate.*kafka\.ca")


async def test_missing_ca_file(connect: Connect) -> None:
    await expect_failure(connect("TLS", ca="/missing.pem"), r"kafka\.ca: No such file.*missing\.pem")


async def test_invalid_ca_file(connect: Connect, password_file: Path) -> None:
    await expect_failure(connect("TLS", ca=str(password_file)), r"kafka\.ca contains PEM")


async def test_missing_client_certificate(connect: Connect, ca: str) -> None:
    await expect_failure(connect("MTLS", ca=ca), r"kafka\.certificate")


async def test_tls_to_plaintext_listener(connect: Connect) -> None:
    await expect_failure(connect("PLAINTEXT", tls=True), r"kafka\.tls")


async def test_plaintext_to_tls_listener(connect: Connect) -> None:
    await expect_failure(connect("TLS", tls=False), r"kafka\.tls")


async def test_documented_acls_are_sufficient(
    connect: Connect, admin: AdminClient, prefix: str, ca: str, password_file: Path
) -> None:
    grant(admin, prefix, DOCUMENTED_ACLS)
    sasl = SaslSection("PLAIN", "restricted", password_file)

    await write_and_read(connect("SASL", ca=ca, sasl=sasl))


# A short read can finish before the consumer reports that the group ACL is missing.
@pytest.mark.parametrize("missing", [acl for acl in DOCUMENTED_ACLS if acl[0] != "group"], ids="-".join)
async def test_missing_acl_is_reported(
    connect: Connect, admin: AdminClient, prefix: str, ca: str, password_file: Path, missing: tuple[str, str]
) -> None:
    grant(admin, prefix, [acl for acl in DOCUMENTED_ACLS if acl != missing])
    sasl = SaslSection("PLAIN", "restricted", password_file)

    with pytest.raises(KafkaFailure, match=r"(?i)authorization failed"):
        await write_and_read(connect("SASL", ca=ca, sasl=sasl))
