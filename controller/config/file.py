"""Reads and checks a replica's configuration from its TOML file. Each replica has its own file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict, fields
from pathlib import Path

from controller.config.downstream import DomainDownstreamSection
from controller.config.moved import after_moves
from controller.config.sections import (
    ConfigError,
    ControllerConfig,
    DomainConnectivitySection,
    DomainLifecycleSection,
)
from souverix.dial.proxies import ip_of, join, split
from souverix.formats.backup.keys import parse_recipient
from souverix.pkcs11.uri import KeyUri
from souverix.settings.addresses import host_of, is_loopback, is_private_url, shared_ports
from souverix.settings.declaration import from_table
from souverix.settings.toml_file import read_toml
from souverix.trust.errors import KeyUnreadable

#: Sections with settings for single domains, which take their defaults from the section.
_DOMAIN_SECTIONS: dict[str, type] = {
    "connectivity": DomainConnectivitySection,
    "downstream": DomainDownstreamSection,
    "lifecycle": DomainLifecycleSection,
}

#: What the address in history.copies can begin with.
_COPY_SCHEMES = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "adl", "http", "https", "file")


def load_config(path: Path) -> ControllerConfig:
    """Reads and checks a configuration file, and applies the moves of its controller. Raises `ConfigError`."""
    try:
        table = read_toml(path)
        for section, kind in _DOMAIN_SECTIONS.items():
            match table.get(section):
                case {"domains": [*domains], **general} if all(
                    isinstance(d, dict) for d in domains
                ):
                    defaults = {f.name: general[f.name] for f in fields(kind) if f.name in general}
                    table[section]["domains"] = [{**defaults, **domain} for domain in domains]
        config = from_table(ControllerConfig, table)
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from error
    for problem in problems(config):
        raise ConfigError(f"{path}: {problem}")
    return after_moves(config)


def problems(config: ControllerConfig) -> Iterator[str]:
    """Yields a message for each mistake in the configuration. The message names the setting."""
    thresholds = config.connectivity
    yield from _repeated("connectivity.domains", "domain", thresholds.domains)
    yield from _repeated("downstream.domains", "domain", config.downstream.domains)
    yield from _repeated("history.domains", "domain", config.history.domains)
    yield from _repeated("lifecycle.domains", "domain", config.lifecycle.domains)
    yield from _repeated("advisories.sources", "name", config.advisories.sources)
    yield from _repeated("webhooks", "name", config.webhooks)
    for section_path, limits in (
        ("connectivity", thresholds),
        *((f"connectivity.domains[{i}]", domain) for i, domain in enumerate(thresholds.domains)),
    ):
        if limits.disconnected_after_s < limits.autonomous_after_s:
            yield (
                f"{section_path}.disconnected_after_s is below autonomous_after_s: a node is cut off "
                "before it is given up"
            )
    max_gib = config.history.max_gib
    if max_gib is not None and config.log.budget_mib > max_gib * 1024 / 2:
        yield "log.budget_mib is more than half of history.max_gib: the log would be full before anything is removed"
    if config.log.member_address and (config.log.kind != "etcd" or config.log.endpoints):
        yield 'log.member_address is for the own etcd: it needs kind = "etcd", and no endpoints'
    copies = config.history.copies
    if (
        copies
        and Path(copies.removeprefix("file://")).resolve() == config.archive_directory.resolve()
    ):
        yield "history.copies is the archive itself: choose another place"
    scheme, is_address, _ = copies.partition("://")
    if is_address and scheme not in _COPY_SCHEMES:
        yield f"history.copies begins with {scheme}://: name a directory, or use one of {', '.join(_COPY_SCHEMES)}"
    if config.backup.encrypt_to:
        try:
            parse_recipient(config.backup.encrypt_to)
        except KeyUnreadable as error:
            yield f"backup.encrypt_to is {error}"
    receiver = config.audit_receiver
    if receiver is not None and not receiver.tls and not is_loopback(host_of(receiver.address)):
        yield "audit_receiver.tls is false, but the address is not on this host: audit entries leave it by TLS only"
    yield from _trust_problems(config)
    yield from _listener_problems(config)


def listeners_of(config: ControllerConfig) -> dict[str, str]:
    """Returns the addresses on which a replica listens, by their settings."""
    addresses = {
        **{
            f"listen.{name}": each
            for name, each in asdict(config.listen).items()
            if "address" in name
        },
        "log.member_address": config.log.member_address and member_listener(config),
        "telemetry.prometheus_address": config.telemetry.prometheus_address,
    }
    return {setting: address for setting, address in addresses.items() if address}


def member_listener(config: ControllerConfig) -> str:
    """Returns the address that the replica's member of etcd binds: at the host of `listen.address`, if possible."""
    host = split(config.listen.address)[0]
    # etcd binds only IP addresses, and takes this wildcard for both families.
    if (ip := ip_of(host)) is None or ip.is_unspecified:
        host = "127.0.0.1" if is_loopback(host) else "0.0.0.0"  # noqa: S104 it demands TLS
    return join(host, split(config.log.member_address)[1])


def _repeated(section_path: str, name: str, sections: Iterable[object]) -> Iterator[str]:
    """Yields a message for each section with a name that is already taken by an earlier section."""
    taken: dict[str, str] = {}
    for i, section in enumerate(sections):
        value, setting = getattr(section, name), f"{section_path}[{i}].{name}"
        if value in taken:
            yield f"{setting} {value!r} is already used by {taken[value]}"
        taken[value] = setting


def _trust_problems(config: ControllerConfig) -> Iterator[str]:
    trust, tls = config.trust, config.tls
    if (config.parent is None) != bool(trust.genesis):
        yield (
            "the root controller has trust.genesis and no [parent]; every other one has [parent] and no trust.genesis"
        )
    if trust.certificate_authority and config.parent is not None:
        yield (
            "trust.certificate_authority is for the root controller; give this domain's CA to its parent with "
            "`souverixctl federation register-child --ca-cert`"
        )
    if tls is not None:
        files = (tls.certificate, tls.key, tls.roots)
        if any(files) != all(files) or (any(files) and tls.directory):
            yield "tls names either directory, or certificate, key and roots"
    elif config.ca is not None:
        yield "[ca] issues certificates, but TLS is not configured: add [tls]"


def _listener_problems(config: ControllerConfig) -> Iterator[str]:
    listen, oidc = config.listen, config.access.oidc
    if config.ca is not None and config.ca.key:
        try:
            KeyUri.for_service(config.ca.key)
        except KeyUnreadable as error:
            yield f"ca.key: {error}"
    if listen.enrollment_address and config.ca is None:
        yield "listen.enrollment_address requires [ca], which issues the certificates"
    if oidc is not None and not listen.user_address:
        yield "[access.oidc] needs listen.user_address, which accepts its tokens"
    if oidc is not None and oidc.jwks is None and not is_private_url(oidc.issuer):
        yield "access.oidc.issuer is no URL https://…, where keys are fetched: correct it, or set access.oidc.jwks"
    if listen.user_address and config.tls is None:
        yield "listen.user_address accepts tokens only over TLS: add [tls]"
    yield from shared_ports(listeners_of(config))
    for name, address in (
        ("listen.address", listen.address),
        ("listen.user_address", listen.user_address),
        ("listen.enrollment_address", listen.enrollment_address),
        *(("parent.addresses", a) for a in (config.parent.addresses if config.parent else ())),
    ):
        if address and config.tls is None and not is_loopback(host_of(address)):
            yield (
                f"{name} {address!r} is not a loopback address; without TLS a controller binds and dials loopback "
                "only: add [tls]"
            )
