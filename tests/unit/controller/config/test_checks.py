"""Tests that invalid configuration is rejected with the path of the offending setting."""

from datetime import timedelta
from pathlib import Path

import pytest

from controller.config.sections import (
    AccessSection,
    ConfigError,
    ControllerConfig,
    ControllerSection,
    TlsSection,
    TrustSection,
)
from tests.unit.controller.written_config import ROOT, ZONE, load_config_text


@pytest.mark.parametrize(
    ("old", "new", "expected_text"),
    [
        ('id = "edge-a1-control"', 'id = "Edge A1"', "controller.id is 'Edge A1', but must be an ID"),
        ('kind = "sqlite"', 'kind = "oracle"', "log.kind is 'oracle', but must be one of etcd, sqlite"),
        ('mode = "periodic"', 'mode = "daily"', "sync.mode is 'daily', but must be one of"),
        ('mode = "batch"', 'mode = "moon"', "downstream.domains[0].mode is 'moon', but must be one of"),
        ('enrollment = "open"', 'enrollment = "all"', "agents.enrollment is 'all', but must be one of"),
        ("lease_ttl_s = 3", "lease_ttl_s = 0", "log.lease_ttl_s is 0.0, but must be at least 1"),
        ("lease_ttl_s = 3", "lease_ttl_s = inf", "log.lease_ttl_s is inf, but must be"),
        ("lease_ttl_s = 3", "lease_ttl_s = nan", "log.lease_ttl_s is nan, but must be"),
        ("frequency_s = 60", "frequency_s = -1", "sync.frequency_s is -1.0, but must be at least 0"),
        (
            'root_public_key = "',
            'root_public_key = "zz',
            ("but must be an Ed25519 public key as 64 hexadecimal digits"),
        ),
        ('root_public_key = "ab', 'root_public_key = "', "trust.root_public_key is 'ababab"),
        ('addresses = ["127.0.0.1:7400", "localhost:7401"]', "addresses = []", "at least one address"),
        ('controller = "region-a-control"', 'controller = "/"', "parent.controller is '/', but must be an ID"),
        ("127.0.0.1:7500", "127.0.0.1", "but must be HOST:PORT"),
        ("127.0.0.1:7500", "127.0.0.1:65536", "but must be HOST:PORT"),
        ("127.0.0.1:7500", "127.0.0.1:²", "but must be HOST:PORT"),
        ("127.0.0.1:7500", "0.0.0.0:7500", "is not a loopback address, so TLS is required"),
        ("localhost:7401", "region-a.example:7401", "is not a loopback address"),
    ],
)
def test_invalid_value_is_rejected_with_its_path(tmp_path: Path, old: str, new: str, expected_text: str) -> None:
    assert ZONE.count(old) == 1
    with pytest.raises(ConfigError) as exc_info:
        load_config_text(tmp_path, ZONE.replace(old, new))
    assert expected_text in str(exc_info.value)
    assert "controller.toml" in str(exc_info.value)


def test_a_child_cannot_have_two_downstream_sections(tmp_path: Path) -> None:
    again = '\n[[downstream.domains]]\ndomain = "cell-1"\n'
    with pytest.raises(ConfigError, match=r"domains\[1\].domain 'cell-1' is already used by downstream.domains\[0\]"):
        load_config_text(tmp_path, ZONE + again)


def test_only_the_root_has_a_genesis_and_only_children_have_a_parent(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="genesis"):
        load_config_text(tmp_path, ROOT.replace('genesis = "genesis.pb"', ""))
    with pytest.raises(ConfigError, match="genesis"):
        load_config_text(tmp_path, ROOT + '\n[parent]\ncontroller = "x"\naddresses = ["127.0.0.1:1"]\n')


def test_only_the_root_configures_its_own_trusted_ca(tmp_path: Path) -> None:
    named = 'certificate_authority = "known.pem"\n'
    root = load_config_text(tmp_path, ROOT.replace("[trust]\n", f"[trust]\n{named}"))
    assert root.trust.certificate_authority.endswith("known.pem")
    with pytest.raises(ConfigError, match=r"trust\.certificate_authority is only valid on the root"):
        load_config_text(tmp_path, ZONE.replace("[trust]\n", f"[trust]\n{named}"))


@pytest.mark.parametrize(
    ("mode", "tls", "enforced"),
    [
        ("", None, False),
        ("", TlsSection(directory="tls"), True),
        ("off", TlsSection(directory="tls"), False),
        ("enforce", None, True),
    ],
)
def test_rbac_is_enabled_by_default_with_tls(mode: str, tls: TlsSection | None, enforced: bool) -> None:
    config = ControllerConfig(
        ControllerSection("c", "d", Path("data")),
        TrustSection("00", Path("key.pem")),
        tls=tls,
        access=AccessSection(mode),
    )
    assert config.access_enforced is enforced


@pytest.mark.parametrize(
    ("authority", "expected_text"),
    [
        ('directory = "ca"', "requires a [tls] section"),
        ('directory = "ca"\nrecovery_days = 0.0', "ca.recovery_days is 0.0, but must be greater than 0"),
        (
            'directory = "ca"\nmachine_lifetime_h = 9601.0',
            "machine_lifetime_h is 9601.0, but must be greater than 0 and at most 9600",
        ),
    ],
)
def test_ca_section_requires_valid_settings_and_tls(tmp_path: Path, authority: str, expected_text: str) -> None:
    tls = "" if "[tls]" in expected_text else '[tls]\ndirectory = "tls"\n'
    with pytest.raises(ConfigError, match=r"\bca\b|tls") as exc_info:
        load_config_text(tmp_path, f"{ZONE}\n{tls}[ca]\n{authority}\n")
    assert expected_text in str(exc_info.value)


def test_enrollment_listener_requires_a_ca(tmp_path: Path) -> None:
    listening = ZONE.replace("[listen]", '[listen]\nenrollment_address = "127.0.0.1:7501"')
    with pytest.raises(ConfigError, match="requires"):
        load_config_text(tmp_path, listening)
    whole = f'{listening}\n[tls]\ndirectory = "tls"\n[ca]\ndirectory = "ca"\n'
    assert load_config_text(tmp_path, whole).listen.enrollment_address == "127.0.0.1:7501"


PEOPLE = """
[tls]
directory = "tls"
[access.oidc]
name = "corp"
issuer = "https://login.example.net"
audience = "souverix"
jwks = "jwks.json"
"""


def with_people(old: str = "", new: str = "") -> str:
    """Returns the zone's configuration with a user listener and one change."""
    text = ZONE.replace("[listen]", '[listen]\nuser_address = "127.0.0.1:7443"') + PEOPLE
    assert not old or text.count(old) == 1
    return text.replace(old, new)


def test_token_authentication_has_defaults(tmp_path: Path) -> None:
    oidc = load_config_text(tmp_path, with_people()).access.oidc
    assert oidc is not None
    assert (oidc.name_claim, oidc.groups_claim) == ("sub", "groups")
    assert oidc.rules.max_lifetime == timedelta(hours=12)


def test_user_listener_does_not_require_an_oidc_provider(tmp_path: Path) -> None:
    text = with_people(PEOPLE, '[tls]\ndirectory = "tls"\n')
    assert load_config_text(tmp_path, text).access.oidc is None


@pytest.mark.parametrize(
    ("old", "new", "expected_text"),
    [
        ('user_address = "127.0.0.1:7443"', "", "requires listen.user_address"),
        ('[tls]\ndirectory = "tls"\n', "", "listen.user_address requires a [tls] section"),
        ("127.0.0.1:7443", "127.0.0.1:7500", "the same port as listen.address"),
        ("127.0.0.1:7443", "people", "listen.user_address is 'people', but must be HOST:PORT"),
        ('"corp"', '"Corp@evil"', "access.oidc.name is 'Corp@evil', but must be an ID"),
        ('"souverix"', '""', "access.oidc.audience is '', but must be"),
        ("jwks =", "clock_skew_s = 301\njwks =", "access.oidc.clock_skew_s is 301.0, but must be"),
        ("jwks =", "clock_skew_s = nan\njwks =", "access.oidc.clock_skew_s is nan, but must be"),
        ("jwks =", "max_lifetime_s = 1e9\njwks =", "access.oidc.max_lifetime_s is 1000000000.0, but must be"),
        ("jwks =", "algorithms = []\njwks =", "unknown setting access.oidc.algorithms;"),
    ],
)
def test_incomplete_token_authentication_settings_are_rejected(
    tmp_path: Path, old: str, new: str, expected_text: str
) -> None:
    with pytest.raises(ConfigError) as exc_info:
        load_config_text(tmp_path, with_people(old, new))
    assert expected_text in str(exc_info.value)
