"""Tests that a relay with the sample configuration either gets a relay certificate or leaves its token unused."""

import asyncio
import re
from pathlib import Path

from click.testing import CliRunner

from souverix.join.listener import IssuedChain
from souverix.node.link.joining import enroll
from souverix.node.main import main
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from tests.unit.controller.enrollment_harness import RELAY, create_enrollment_files, serve_enrollment

SAMPLE = Path(__file__).parents[5] / "deploy/debian/conf/relay.toml"


async def test_relay_rejects_a_node_token_and_leaves_it_unused(tmp_path: Path) -> None:
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as zone:
        settings = re.sub(r"(?m)^# (\w+ = )", r"\1", SAMPLE.read_text())
        settings = settings.replace("192.0.2.7:7444", zone.address)
        (tmp_path / "relay.toml").write_text(settings.replace("/var/lib/souverix-relay", str(tmp_path)))
        command = ["enroll", "--config", str(tmp_path / "relay.toml")]
        command += ["--root-fingerprint", zone.pinned.fingerprint, "--token"]
        of_node, of_relay = await zone.token(), await zone.token(RELAY)

        rejection = await asyncio.to_thread(CliRunner().invoke, main, [*command, of_node])
        assert rejection.exit_code
        assert "create token --relay" in rejection.output
        issued = await enroll([zone.address], zone.pinned, of_node, "edge-7", new_tls_key())
        assert isinstance(issued, IssuedChain)

        result = await asyncio.to_thread(CliRunner().invoke, main, [*command, of_relay])
        assert result.exit_code == 0, result.output
        assert TrustFiles.in_directory(tmp_path / "tls").read().identity.kind is Kind.RELAY
