"""Files are read as their author meant them, or are rejected with the cause. Unread files are never pruned."""

from pathlib import Path
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.node.main import main as souverix_node
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.runtime import run_command


def policy(*lines: str, name: str = "base") -> str:
    head = f"policy:\n  name: global/{name}\n  spec:\n    components:\n      {name}:\n        configuration:\n"
    return head + "".join(f"          {line}\n" for line in lines)


def get_configuration(fleet: Fleet, name: str = "base") -> Any:
    spec = fleet.root.ctl(f"get policy global/{name} -o json").json["policy"]["spec"]
    return spec["components"][name]["configuration"]


def test_a_resource_file_can_have_a_byte_order_mark_crlf_tabs_and_merge_keys(fleet: Fleet, tmp_path: Path) -> None:
    text = policy("udp: &listener {port: 5060, backlog: 64}", "tls:", "  <<: *listener", "  port: 5061\t# SIPS")
    (tmp_path / "base.yaml").write_text(text, "utf-8-sig", newline="\r\n")

    fleet.root.ctl("apply --yes -f", tmp_path / "base.yaml")

    assert get_configuration(fleet)["tls"] == {"port": 5061, "backlog": 64}


def test_an_ambiguous_file_is_rejected_with_its_line_and_cause(fleet: Fleet, tmp_path: Path) -> None:
    for name, data, command, cause in (
        ("tag.yaml", policy("tag: 1.10").encode(), "apply --yes -f ", "line 7: 1.10 would be stored as the number 1.1"),
        ("wide.yaml", policy("a: 1").encode("utf-16"), "apply --yes -f ", "line 1: not valid UTF-8; save the file as"),
        (
            "app.json",
            b'{\n  "port": 5060 // the SIP port\n}\n',
            "create policy global/base --yes --config-file app=",
            "line 2: not valid JSON at column 16: comments are not allowed",
        ),
    ):
        (tmp_path / name).write_bytes(data)
        assert f"{name}: {cause}" in fleet.root.ctl(f"{command}{tmp_path / name}", code=ExitCode.USAGE).err


def test_a_byte_order_mark_is_not_part_of_a_password(fleet: Fleet, tmp_path: Path) -> None:
    fleet.root.ctl("set domain global --drift-correction correct")
    node, file = fleet.add_node("n1"), tmp_path / "password.txt"
    file.write_bytes("correct horse\r\n".encode("utf-8-sig"))

    fleet.root.ctl(f"create policy global/base --yes --secret app:password={file}")
    fleet.advance(seconds=10)

    assert delivered_config(node) == {"password": "correct horse"}


def test_a_token_file_and_the_settings_file_can_have_a_byte_order_mark(fleet: Fleet, tmp_path: Path) -> None:
    token, settings = tmp_path / "token.txt", tmp_path / "node.toml"
    token.write_bytes(f"{fleet.root.create_token('--node', 'n1')}\r\n".encode("utf-8-sig"))
    settings.write_bytes("heartbeat_s = 7\r\n".encode("utf-8-sig"))

    run_command(souverix_node, ("join", "--token-file", token, "--config", settings, "--state-dir", tmp_path / "state"))

    assert "\nheartbeat_s = 7" in settings.read_text()


def test_an_agent_starts_with_a_byte_order_mark_in_its_settings_file(fleet: Fleet) -> None:
    node = fleet.add_node("n1")
    node.stop()
    node.settings_file.write_bytes(node.settings_file.read_text().encode("utf-8-sig"))

    node.start()


def test_encrypting_secrets_changes_nothing_else_in_a_file(fleet: Fleet, tmp_path: Path) -> None:
    lines = ("a: &a {site: Tromsø 🐟, key: !secret one}", "b:", "  <<: *a", "  key: !secret two\t# ø", "c: 1")
    file, original = tmp_path / "base.yaml", policy(*lines).replace("\n", "\r\n").encode("utf-8-sig")
    file.write_bytes(original)

    fleet.root.ctl("create secrets -f", file)

    assert file.read_bytes().split(b'"')[::2] == original.replace(b"!secret two", b"!secret one").split(b"!secret one")
    file.write_text(policy("<<: {key: !secret unused}", "key: 1"))
    assert "is overridden" in fleet.root.ctl("create secrets -f", file, code=ExitCode.USAGE).err
    assert "in place" in fleet.root.ctl("create secrets -f -", stdin=original, code=ExitCode.USAGE).err


def test_rendered_files_can_be_piped(fleet: Fleet) -> None:
    fleet.root.ctl("apply --yes -f -", stdin=policy("a: 1"))

    assert get_configuration(fleet) == {"a": 1}


def test_printed_resources_can_be_piped_back(fleet: Fleet) -> None:
    fleet.root.ctl("apply --yes -f -", stdin=policy("port: 5060", "ratio: 1e-07"))

    for output in ("json", "yaml"):
        fleet.root.ctl("diff -f -", stdin=fleet.root.ctl("get policy global/base -o", output).out)


@pytest.fixture
def production(fleet: Fleet, tmp_path: Path) -> Path:
    """An applied directory, whose subdirectory `shared` declares the policy `voice`."""
    directory = tmp_path / "repository/production"
    (directory / "shared").mkdir(parents=True)
    (directory / "base.yaml").write_text(f"owner: voice\n---\n{policy('a: 1')}")
    (directory / "shared/voice.yaml").write_text(policy("b: 1", name="voice"))
    fleet.root.ctl("apply --prune --yes -f", directory)
    return directory


def test_a_directory_that_has_become_a_link_is_still_read(fleet: Fleet, production: Path) -> None:
    (production / "shared").rename(production.parent / "shared")
    (production / "shared").symlink_to("../shared")

    fleet.root.ctl("apply --prune --yes -f", production)

    assert get_configuration(fleet, "voice") == {"b": 1}


def test_the_resources_of_a_truncated_file_are_not_pruned(fleet: Fleet, production: Path) -> None:
    (production / "shared/voice.yaml").write_text("")

    for command in ("diff --prune -f", "apply --prune --yes -f"):
        assert "voice.yaml contains no resources" in fleet.root.ctl(command, production, code=ExitCode.USAGE).err

    assert get_configuration(fleet, "voice") == {"b": 1}
