"""Loads and validates a replica's TOML configuration file. Each replica has its own file."""

from collections.abc import Iterable, Iterator
from dataclasses import asdict, fields
from pathlib import Path

from controller.config.moves import apply_moves
from controller.config.sections import (
    ConfigError,
    ControllerConfig,
    DomainConnectivitySection,
    DomainDownstreamSection,
    DomainLifecycleSection,
)
from souverix.dial.proxies import join_host_port, parse_ip, split_host_port
from souverix.formats.backup.keys import parse_recipient
from souverix.inputs.toml import read_toml
from souverix.pkcs11.uri import KeyUri
from souverix.settings.addresses import find_port_conflicts, is_loopback, is_private_url, parse_host
from souverix.settings.declaration import from_table
from souverix.trust.errors import KeyUnreadable

#: Sections that support per-domain overrides, which inherit their defaults from the section.
_DOMAIN_SECTIONS: dict[str, type] = {
    "connectivity": DomainConnectivitySection,
    "downstream": DomainDownstreamSection,
    "lifecycle": DomainLifecycleSection,
}

#: URL schemes supported in history.copies.
_COPY_SCHEMES = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "adl", "http", "https", "file")


def load_config(path: Path) -> ControllerConfig:
    """Loads and validates a configuration file, and applies any recorded domain moves. Raises `ConfigError`."""
    try:
        table = read_toml(path)
        for section, override_type in _DOMAIN_SECTIONS.items():
            match table.get(section):
                case {"domains": [*domains], **general} if all(isinstance(override, dict) for override in domains):
                    defaults = {
                        section_field.name: general[section_field.name]
                        for section_field in fields(override_type)
                        if section_field.name in general
                    }
                    table[section]["domains"] = [{**defaults, **domain} for domain in domains]
        config = from_table(ControllerConfig, table)
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from error
    for problem in find_config_problems(config):
        raise ConfigError(f"{path}: {problem}")
    return apply_moves(config)


def find_config_problems(config: ControllerConfig) -> Iterator[str]:
    """Yields an error message for every invalid setting or combination of settings."""
    thresholds = config.connectivity
    yield from _find_duplicates("connectivity.domains", "domain", thresholds.domains)
    yield from _find_duplicates("downstream.domains", "domain", config.downstream.domains)
    yield from _find_duplicates("history.domains", "domain", config.history.domains)
    yield from _find_duplicates("lifecycle.domains", "domain", config.lifecycle.domains)
    yield from _find_duplicates("advisories.sources", "name", config.advisories.sources)
    yield from _find_duplicates("webhooks", "name", config.webhooks)
    for section_path, limits in (
        ("connectivity", thresholds),
        *((f"connectivity.domains[{i}]", domain) for i, domain in enumerate(thresholds.domains)),
    ):
        if limits.disconnected_after_s < limits.autonomous_after_s:
            yield (f"{section_path}.disconnected_after_s must not be less than autonomous_after_s")
    max_gib = config.history.max_gib
    if max_gib is not None and config.log.budget_mib > max_gib * 1024 / 2:
        yield (
            "log.budget_mib must not exceed half of history.max_gib, or the log would fill up before any "
            "history is pruned"
        )
    if config.log.member_address and (config.log.kind != "etcd" or config.log.endpoints):
        yield 'log.member_address applies only to managed etcd: set log.kind = "etcd" and remove log.endpoints'
    copy_destination = config.history.copies
    if (
        copy_destination
        and Path(copy_destination.removeprefix("file://")).resolve() == config.archive_directory.resolve()
    ):
        yield "history.copies must differ from the archive directory"
    scheme, is_url, _ = copy_destination.partition("://")
    if is_url and scheme not in _COPY_SCHEMES:
        yield (
            f"history.copies has the unsupported scheme {scheme}://; use a directory or one of "
            f"{', '.join(_COPY_SCHEMES)}"
        )
    if config.backup.encrypt_to:
        try:
            parse_recipient(config.backup.encrypt_to)
        except KeyUnreadable as error:
            yield f"backup.encrypt_to is invalid: {error}"
    receiver = config.audit_receiver
    if receiver is not None and not receiver.tls and not is_loopback(parse_host(receiver.address)):
        yield "audit_receiver.tls must be true unless audit_receiver.address is a loopback address"
    yield from _trust_problems(config)
    yield from _listener_problems(config)


def listen_addresses(config: ControllerConfig) -> dict[str, str]:
    """Returns a replica's listen addresses, keyed by setting name."""
    addresses = {
        **{f"listen.{name}": address for name, address in asdict(config.listen).items() if "address" in name},
        "log.member_address": config.log.member_address and member_bind_address(config),
        "telemetry.prometheus_address": config.telemetry.prometheus_address,
    }
    return {setting: address for setting, address in addresses.items() if address}


def member_bind_address(config: ControllerConfig) -> str:
    """Returns the bind address of the replica's etcd member, using the host of `listen.address` if possible."""
    host = split_host_port(config.listen.address)[0]
    # etcd binds only IP addresses, and treats 0.0.0.0 as the wildcard for both IPv4 and IPv6.
    if (ip := parse_ip(host)) is None or ip.is_unspecified:
        host = "127.0.0.1" if is_loopback(host) else "0.0.0.0"  # noqa: S104 the member requires TLS
    return join_host_port(host, split_host_port(config.log.member_address)[1])


def _find_duplicates(section_path: str, name: str, sections: Iterable[object]) -> Iterator[str]:
    """Yields an error message for every section that duplicates an earlier section's value of the setting `name`."""
    settings_by_value: dict[str, str] = {}
    for i, section in enumerate(sections):
        value, setting = getattr(section, name), f"{section_path}[{i}].{name}"
        if value in settings_by_value:
            yield f"{setting} {value!r} is already used by {settings_by_value[value]}"
        settings_by_value[value] = setting


def _trust_problems(config: ControllerConfig) -> Iterator[str]:
    """Yields an error message for every inconsistency between [trust], [parent], [tls] and [ca]."""
    trust, tls = config.trust, config.tls
    if (config.parent is None) != bool(trust.genesis):
        yield (
            "exactly one of trust.genesis (on the root controller) and [parent] (on all other controllers) must be set"
        )
    if trust.certificate_authority and config.parent is not None:
        yield (
            "trust.certificate_authority is only valid on the root controller; register this "
            "domain's CA with its parent using `souverixctl federation register-child --ca-cert`"
        )
    if tls is not None:
        files = (tls.certificate, tls.key, tls.roots)
        if any(files) != all(files) or (any(files) and tls.directory):
            yield "[tls] accepts either tls.directory or all three of tls.certificate, tls.key and tls.roots"
    elif config.ca is not None:
        yield "[ca] requires a [tls] section"


def _listener_problems(config: ControllerConfig) -> Iterator[str]:
    """Yields an error message for every invalid listener, CA key or OIDC setting."""
    listen, oidc = config.listen, config.access.oidc
    if config.ca is not None and config.ca.key:
        try:
            KeyUri.for_service(config.ca.key)
        except KeyUnreadable as error:
            yield f"ca.key: {error}"
    if listen.enrollment_address and config.ca is None:
        yield "listen.enrollment_address requires a [ca] section to issue certificates"
    if oidc is not None and not listen.user_address:
        yield "[access.oidc] requires listen.user_address, the listener that accepts tokens"
    if oidc is not None and oidc.jwks is None and not is_private_url(oidc.issuer):
        yield "access.oidc.issuer must be an https:// URL for key discovery, unless access.oidc.jwks is set"
    if listen.user_address and config.tls is None:
        yield "listen.user_address requires a [tls] section, because tokens are only accepted over TLS"
    yield from find_port_conflicts(listen_addresses(config))
    for name, address in (
        ("listen.address", listen.address),
        ("listen.user_address", listen.user_address),
        ("listen.enrollment_address", listen.enrollment_address),
        *(
            ("parent.addresses", parent_address)
            for parent_address in (config.parent.addresses if config.parent else ())
        ),
    ):
        if address and config.tls is None and not is_loopback(parse_host(address)):
            yield (f"{name} {address!r} is not a loopback address, so TLS is required: add a [tls] section")
