"""Node measurements of registers and files, signing with a file-based key, and verification by the controller."""

import hashlib
import stat
from pathlib import Path

import pytest

from controller.fleet.attestation.statement import verify_statement
from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import StateUnavailable
from souverix.node.host.linux_host import PROGRAM_ROOT, LinuxHost
from souverix.node.host.measurements import (
    MAX_FILE_BYTES,
    UNREADABLE,
    Register,
    RegisterPart,
    measure_agent_code,
    measure_file,
    measure_files,
    measure_text,
)
from souverix.node.work.attestation import sign
from souverix.trust.agent_proofs import Attester
from souverix.trust.keys import Ed25519Verifier

SPEAKER = Attester("zone-a1", "edge-7", "source", "run")


def test_a_register_starts_from_zeros_and_each_part_extends_it() -> None:
    assert Register("r", ()).value == bytes(32)
    first, second = b"\x01" * 32, b"\x02" * 32
    once = hashlib.sha256(bytes(32) + first).digest()
    assert Register("r", (RegisterPart("a", first),)).value == once
    twice = hashlib.sha256(once + second).digest()
    assert Register("r", (RegisterPart("a", first), RegisterPart("b", second))).value == twice
    assert Register("r", (RegisterPart("b", second), RegisterPart("a", first))).value != twice


def test_a_file_is_measured_by_its_content(tmp_path: Path) -> None:
    file = tmp_path / "sshd_config"
    file.write_bytes(b"PermitRootLogin no\n")
    before = measure_files([str(file)])
    assert before.parts[0] == RegisterPart(str(file), hashlib.sha256(file.read_bytes()).digest())
    file.write_bytes(b"PermitRootLogin yes\n")
    assert measure_files([str(file)]).value != before.value
    file.unlink()
    assert measure_files([str(file)]).parts[0].digest == UNREADABLE


def test_a_file_that_is_too_large_counts_as_unreadable(tmp_path: Path) -> None:
    file = tmp_path / "image"
    with file.open("wb") as sparse:
        sparse.truncate(MAX_FILE_BYTES + 1)
    assert measure_file(file, "image").digest == UNREADABLE


def test_unreadable_file_is_not_treated_as_empty() -> None:
    assert measure_text("cmdline", "").digest == UNREADABLE
    assert measure_text("cmdline", "quiet").digest == hashlib.sha256(b"quiet").digest()


def test_agent_source_files_are_measured_by_name() -> None:
    register = measure_agent_code(PROGRAM_ROOT)
    names = [part.name for part in register.parts]
    assert "souverix/node/host/measurements.py" in names
    assert "souverix/agent/v1/nodelink_pb2.py" in names
    digest = hashlib.sha256((PROGRAM_ROOT / "souverix/node/link/link.py").read_bytes()).digest()
    assert RegisterPart("souverix/node/link/link.py", digest) in register.parts


def test_host_measures_its_running_software(tmp_path: Path) -> None:
    for path, text in {
        "proc/cmdline": "quiet\n",
        "proc/sys/kernel/osrelease": "6.1.0\n",
        "proc/sys/kernel/random/boot_id": "b-1\n",
        "etc/os-release": "ID=debian\n",
    }.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    before = {register.name: register.value for register in LinuxHost(tmp_path).registers()}
    (tmp_path / "proc/cmdline").write_text("quiet init=/bin/sh\n")
    after = {register.name: register.value for register in LinuxHost(tmp_path).registers()}
    assert {name for name in before if before[name] != after[name]} == {"kernel.cmdline"}
    assert {"agent.program", "agent.runtime", "boot.id", "firmware", "kernel", "os.release"} < set(before)


def signed_statement(key_file: Path) -> nodelink_pb2.AttestationStatement:
    statement = nodelink_pb2.AttestationStatement(nonce=b"\x01" * 32)
    statement.time.seconds, statement.time.nanos = 1_800_000_000, 5
    for register in (Register("a", ()), Register("b", (RegisterPart("x", b"\x01" * 32),))):
        added = statement.registers.add(name=register.name, value=register.value)
        for part in register.parts:
            added.events.add(name=part.name, digest=part.digest)
    sign(key_file, SPEAKER, statement)
    return statement


def test_controller_verifies_statements_signed_by_the_agent(tmp_path: Path) -> None:
    statement = verify_statement(signed_statement(tmp_path / "key"), SPEAKER, Ed25519Verifier())
    assert list(statement.registers) == ["a", "b"]
    assert statement.get_parts("b") == [("x", "sha256:" + "01" * 32)]


def test_key_is_created_once_with_owner_only_permissions(tmp_path: Path) -> None:
    file = tmp_path / "state" / "attestation.key"
    first, second = signed_statement(file), signed_statement(file)
    assert first.public_key == second.public_key
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    file.unlink()
    assert signed_statement(file).public_key != first.public_key


def test_unusable_key_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "attestation.key"
    file.write_bytes(b"short")
    with pytest.raises(StateUnavailable, match="attestation key"):
        signed_statement(file)
