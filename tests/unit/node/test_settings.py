"""The agent's settings, from a file and from the command line."""

from pathlib import Path
from typing import Any

import pytest

from souverix.node.errors import SettingsInvalid
from souverix.node.settings import Settings, load_settings, parse_settings


def load_test_settings(file: Path | None = None, **command_line: Any) -> Settings:
    return load_settings(file, command_line, "controllers")


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.9.9.9:65535", "[::1]:7443", "localhost:7"])
def test_loopback_address_is_allowed_without_tls(address: str) -> None:
    assert load_test_settings(controllers=(address,)).controllers == (address,)


@pytest.mark.parametrize("address", ["10.0.0.5:7443", "controller.example:7443", "[2001:db8::1]:1", "0.0.0.0:7"])
def test_remote_address_requires_tls(address: str) -> None:
    assert load_test_settings(controllers=(address,), tls="tls").controllers == (address,)
    with pytest.raises(SettingsInvalid, match="Provide a certificate"):
        load_test_settings(controllers=(address,))
    with pytest.raises(SettingsInvalid, match="Provide a certificate"):
        load_test_settings(controllers=("localhost:1",), listen=address)


def test_missing_setting_is_reported_with_its_option() -> None:
    with pytest.raises(SettingsInvalid, match=r"controllers .* pass --controller or set `controllers`"):
        load_test_settings()


@pytest.mark.parametrize("node", ["Edge", "-a", "a-", "a.b", "x" * 64])
def test_a_node_id_is_checked(node: str) -> None:
    with pytest.raises(SettingsInvalid, match="1 to 63 lowercase letters"):
        parse_settings(node=node)


def test_command_line_overrides_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'node = "edge-7"\ncontrollers = ["127.0.0.1:1"]\ncomponent_type = "gateway"\nmeasured_files = ["/a"]\n'
        "heartbeat_s = 2\n[telemetry]\nsampling_ratio = 0.5\n"
    )
    settings = load_test_settings(
        file,
        controllers=("127.0.0.1:2",),
        measured_files=(),
        component_type=None,
        software_version="2",
        otlp_endpoint="http://localhost:4317",
    )
    assert (settings.node, settings.controllers) == ("edge-7", ("127.0.0.1:2",))
    assert settings.heartbeat_s == 2.0
    assert settings.telemetry.endpoint == "http://localhost:4317"
    assert settings.telemetry.sampling_ratio == 0.5
    assert (settings.component_type, settings.measured_files) == ("gateway", ("/a",))
    assert settings.software_version == "2"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("nodes = 1", "unknown setting nodes;"),
        ("logs = 1", "logs is 1, but must be a list"),
        ("heartbeat_s = true", "heartbeat_s is True"),
        ("telemetry = 1", "telemetry is 1"),
        ("= 1", "not valid TOML"),
    ],
)
def test_invalid_file_is_reported_with_the_offending_setting(tmp_path: Path, text: str, cause: str) -> None:
    file = tmp_path / "node.toml"
    file.write_text(text)
    with pytest.raises(SettingsInvalid, match=rf"node\.toml: .*{cause}"):
        load_test_settings(file)


@pytest.mark.parametrize(
    "wrong",
    [
        {"controllers": ["localhost"]},
        {"heartbeat_s": 0},
        {"heartbeat_s": float("nan")},
        {"report_interval_s": 1e9},
        {"component_type": "x" * 129},
        {"component_type": "a\nb"},
        {"measured_files": ["/a"] * 65},
        {"scripts": {"directories": ["relative"]}},
        {"measured_files": ["bin/agent"]},
        {"measured_files": ["/" + "x" * 256]},
    ],
    ids=str,
)
def test_invalid_values_are_rejected(wrong: dict[str, Any]) -> None:
    [setting] = wrong
    with pytest.raises(SettingsInvalid, match=rf"^{setting}.* must be "):
        load_test_settings(**{"controllers": ["localhost:1"], **wrong})


def test_a_relay_cannot_be_opportunistic() -> None:
    with pytest.raises(SettingsInvalid, match="opportunistic is not supported for relays"):
        load_test_settings(controllers=("localhost:1",), listen="localhost:2", opportunistic=True)


def test_a_component_with_an_updater_cannot_be_declared_as_unmanaged(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('component_type = "sip"\ncomponents.sip.updater = "files"\n')

    with pytest.raises(SettingsInvalid, match="sip has an updater"):
        load_settings(file, {})
