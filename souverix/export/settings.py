"""The exporter's configuration schema. See `souverix.settings.declaration` for the conventions."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from souverix.inputs.toml import read_toml
from souverix.settings.addresses import Address, is_loopback, parse_host
from souverix.settings.declaration import Rule, at_least, from_table, one_of
from souverix.telemetry.settings import TelemetrySettings
from souverix.typed_values import ID

_Addresses = Annotated[tuple[Address, ...], Rule("1 to 16 addresses", lambda addresses: 0 < len(addresses) <= 16)]


@dataclass(frozen=True, slots=True)
class ControllerSection:
    """The controller whose watches the exporter follows."""

    #: The replicas' API addresses, in order of preference. List a standby first to keep the load off the leader.
    addresses: _Addresses
    #: Directory with the identity.pem and roots.pem of a user with the auditor role. The exporter renews the
    #: certificate, so it must own the directory.
    tls: Path
    #: The DNS name to verify in the controller's certificate. Defaults to the host in its address.
    server_name: str = ""


@dataclass(frozen=True, slots=True)
class SaslSection:
    """Password authentication to Kafka."""

    #: The SASL mechanism.
    mechanism: Annotated[str, one_of("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")]
    #: The Kafka user.
    username: Annotated[str, Rule("a non-empty string", bool)]
    #: File that contains the password. Like the TLS files, it is read again after any Kafka failure.
    password_file: Path


@dataclass(frozen=True, slots=True)
class KafkaSection:
    """The Kafka cluster that receives the records."""

    #: The bootstrap brokers.
    brokers: _Addresses
    #: The first part of every topic name and of the transactional ID.
    topic_prefix: Annotated[
        str,
        Rule("1 to 100 letters, digits, dots, hyphens or underscores", re.compile(r"[A-Za-z0-9._-]{1,100}").fullmatch),
    ] = "souverix"
    #: Number of partitions of the topics that the exporter creates. Existing topics are not changed.
    partitions: Annotated[int, at_least(1, 10_000)] = 12
    #: Whether to connect to the brokers with TLS.
    tls: bool = True
    #: PEM file with the CA certificates for verifying the brokers. Defaults to the system trust store.
    ca: str = ""
    #: PEM file with a client certificate chain, for mTLS.
    certificate: str = ""
    #: PEM file with the client certificate's private key.
    key: str = ""
    sasl: SaslSection | None = None

    def __post_init__(self) -> None:
        """Raises `ValueError` if the security settings contradict each other."""
        if bool(self.certificate) != bool(self.key):
            raise ValueError("kafka.certificate and kafka.key must be set together")
        if self.tls:
            return
        if self.ca or self.certificate:
            raise ValueError("kafka.ca and kafka.certificate require kafka.tls = true")
        is_local = all(is_loopback(parse_host(broker)) for broker in self.brokers)
        if self.sasl and self.sasl.mechanism == "PLAIN" and not is_local:
            raise ValueError("SASL PLAIN would send the password in plaintext; set kafka.tls = true, or use SCRAM")


@dataclass(frozen=True, slots=True)
class ExportSettings:
    """Configuration for `souverix-export`."""

    #: The ID of the domain to export. It is part of every key.
    domain: Annotated[str, Rule(f"a domain ID of {ID.expected}", ID.accepts)]
    controller: ControllerSection
    kafka: KafkaSection
    #: Whether to export the domain's descendants too. Disable it if they have their own exporters.
    include_subtree: bool = True
    #: The encoding of record values. JSON is larger, and takes several times as much CPU time.
    format: Annotated[str, one_of("protobuf", "json")] = "protobuf"
    telemetry: TelemetrySettings = field(default_factory=TelemetrySettings)


def load_settings(file: Path) -> ExportSettings:
    """Loads and validates a configuration file. Raises `ValueError` with the file name and the invalid setting."""
    try:
        return from_table(ExportSettings, read_toml(file))
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from error
