"""Artifact input files: signatures from other tools, and expected attestation measurements."""

import base64
import json
from pathlib import Path

import pytest

from souverix.cli.commands.supply.artifacts import compute_expected_measurements, extract_signature
from souverix.client.errors import BadInput
from souverix.node.host import measurements
from souverix.node.host.measurements import measure_agent_code, measure_files
from souverix.trust.agent_proofs import extend_register

SIGNATURE = bytes(range(256)) * 2


@pytest.mark.parametrize(
    "written",
    [
        SIGNATURE,
        base64.b64encode(SIGNATURE),
        base64.encodebytes(SIGNATURE),
        base64.encodebytes(SIGNATURE).replace(b"\n", b"\r\n"),
        json.dumps(
            {
                "mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
                "messageSignature": {"signature": base64.b64encode(SIGNATURE).decode()},
            }
        ).encode(),
    ],
    ids=["raw", "one line", "lines, as base64 wraps them", "lines of Windows", "bundle of cosign"],
)
def test_signature_is_read_in_every_supported_encoding(written: bytes) -> None:
    assert extract_signature(written) == SIGNATURE


def test_expected_measurements_match_agent_measurements(tmp_path: Path) -> None:
    (tmp_path / "gateway").write_text("2.0")
    root = Path(measurements.__file__).parents[3]
    value = "sha256:" + "ab" * 32
    installed = str(tmp_path / "gateway")
    expected = compute_expected_measurements([f"{installed}={installed}"], root, [f"kernel={value}"])
    (file,) = expected.files
    digest = bytes.fromhex(file.digest.removeprefix("sha256:"))
    assert extend_register([digest]) == measure_files([file.name]).value
    program = f"sha256:{measure_agent_code(root).value.hex()}"
    found = [(register.register, register.value) for register in expected.registers]
    assert found == [("agent.program", program), ("kernel", value)]


@pytest.mark.parametrize(
    ("files", "has_agent", "registers", "expected_text"),
    [
        (["/gateway"], False, [], "'/gateway': expected PATH=FILE"),
        (["gateway=x"], False, [], "'gateway=x': expected PATH=FILE"),
        (["/gateway=missing"], False, [], "missing cannot be read"),
        ([], True, [], "does not contain the agent's Python packages"),
        ([], False, ["kernel"], "'kernel': expected REGISTER=DIGEST"),
    ],
)
def test_invalid_expected_measurements_are_rejected(
    tmp_path: Path, files: list[str], has_agent: bool, registers: list[str], expected_text: str
) -> None:
    with pytest.raises(BadInput, match=expected_text):
        compute_expected_measurements(files, tmp_path if has_agent else None, registers)
