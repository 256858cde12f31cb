"""Computes the attestation measurements that nodes are expected to report after installing an artifact."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from souverix.client.errors import BadInput
from souverix.node.host.measurements import UNREADABLE, file_part, program_register
from souverix.tpm.efi_programs import authenticode_digest
from souverix.v1 import attestation_pb2


def compute_expected_measurements(
    files: Sequence[str], agent: Path | None, registers: Sequence[str]
) -> attestation_pb2.ExpectedMeasurements:
    """Computes measurements from the --expect-file, --expect-agent and --expect-register values. Raises BadInput."""
    expected = attestation_pb2.ExpectedMeasurements()
    for text in files:
        path, equals, file = text.partition("=")
        if not (path.startswith("/") and equals):
            raise BadInput(
                f"invalid --expect-file {text!r}: expected PATH=FILE with an absolute PATH",
                "use a value such as /opt/gateway/gateway=build/gateway",
            )
        digest = file_part(Path(file), path).digest
        if digest == UNREADABLE:
            raise BadInput(f"{file} cannot be read, or is too large to be measured by agents")
        expected.files.add(name=path, digest=f"sha256:{digest.hex()}")
    if agent is not None:
        program = program_register(agent)
        if not (agent / "souverix" / "node").is_dir():
            raise BadInput(
                f"{agent} does not contain the agent's Python packages",
                "specify the directory that contains `souverix`, such as site-packages",
            )
        expected.registers.add(register=program.name, value=f"sha256:{program.value.hex()}")
    for text in registers:
        register, equals, value = text.partition("=")
        if not equals:
            raise BadInput(
                f"invalid --expect-register {text!r}: expected REGISTER=DIGEST",
                "use a value such as kernel=sha256:…",
            )
        expected.registers.add(register=register, value=value)
    return expected


def measure_efi_binary(text: str) -> attestation_pb2.MeasuredPart:
    """Returns the firmware measurement of a kernel or boot loader, given its path or digest. Raises BadInput."""
    if text.startswith("sha256:"):
        return attestation_pb2.MeasuredPart(digest=text)
    hint = (
        "specify the file that the node boots, such as vmlinuz or grubx64.efi; decompress it first if it "
        "is gzipped"
    )
    try:
        digest = authenticode_digest(Path(text).read_bytes())
    except OSError as error:
        raise BadInput(f"failed to read {text}: {error.strerror}", hint) from error
    if digest is None:
        raise BadInput(f"{text} is not a valid EFI binary", hint)
    return attestation_pb2.MeasuredPart(name=Path(text).name, digest=f"sha256:{digest.hex()}")
