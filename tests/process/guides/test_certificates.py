"""The guides to certificates, signing keys and compromises work as written, while a node is offline."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.guides.reader import Reader, read_blocks, write_profile
from tests.process.updated_nodes import TOP
from tests.support.processes.operator_shell import read_shell_blocks
from tools.demo.transcripts import Step
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually

GUIDE = "security/certificates.md"
ZONE = DomainPlan("zone-1", "global", log="sqlite")


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    with LocalFederation(tmp_path / "federation", [TOP, ZONE]) as federation:
        federation.start_all()
        yield federation


@pytest.fixture
def reader(federation: LocalFederation, tmp_path: Path) -> Reader:
    """A reader who has the files that `init` leaves in the working directory."""
    reader = Reader(tmp_path / "home", write_profile(federation))
    reader.run(f"cp -r {federation.directory / 'offline'} offline; mv offline/passphrase .")
    return reader


def check_output(reader: Reader, commands: str, shown: str) -> None:
    """Runs commands, and compares their output with `shown`, apart from expiry dates."""
    shown, output = (re.sub(r"\d{4}-\d\d-\d\d ", "DATE ", text) for text in (shown, reader.run(commands)))
    assert Step(commands, shown).matches(output), f"$ {commands}{output}--- expected:\n{shown}"


def wait_for_node(reader: Reader) -> None:
    eventually(lambda: reader.run("souverixctl --context zone-1 command ping edge-7 --wait"))


def test_an_offline_node_reconnects_after_every_ca_is_rotated(federation: LocalFederation, reader: Reader) -> None:
    agent = federation.start_agent(ZONE.domain, "edge-7")
    wait_for_node(reader)
    agent.stop()

    blocks = [content for _, content in read_blocks(f"{GUIDE}#rotate-a-zone-or-region-ca")]
    switch, list_clients, finish = zip(blocks[::2], blocks[1::2], strict=True)
    check_output(reader, *switch)
    eventually(lambda: check_output(reader, *list_clients))
    zone_user = federation.context(ZONE.domain, of=ZONE.domain)
    # The rotation commands renew every context that has a server name, so this user keeps up with later rotations.
    server = f"--server {zone_user.server} --server-name {federation.certificates.server_name(ZONE.domain)}"
    reader.run(f"souverixctl config set-context zone-user {server} --tls {zone_user.tls}")
    reader.run("souverixctl --context zone-user auth renew")
    check_output(reader, *finish)
    reader.follow(f"{GUIDE}#rotate-the-root-domains-ca")
    reader.follow(f"{GUIDE}#back-up-after-a-rotation")
    for commands in read_shell_blocks(f"{GUIDE}#rotate-the-root-ca"):
        reader.run(commands.replace("fleet.example", TRUST_DOMAIN))

    federation.start_agent(ZONE.domain, "edge-7", f"--enrollment={federation.enrollment_address(ZONE.domain)}")
    wait_for_node(reader)


def test_a_signing_key_is_changed_and_stolen_credentials_are_replaced(reader: Reader) -> None:
    reader.follow("security/signing-keys.md#change-a-signing-key")
    reader.follow("security/compromise.md#revoke-a-certificate")
    reader.follow("security/compromise.md#recover-from-a-stolen-ca")

    assert "FINISHED" in reader.run("souverixctl get rotation zone-1")
