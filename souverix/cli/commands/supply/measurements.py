"""Computes what nodes will measure with a version, for its artifact."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from souverix.client.errors import BadInput
from souverix.node.host.measurements import UNREADABLE, file_part, program_register
from souverix.tpm.efi_programs import authenticode_digest
from souverix.v1 import attestation_pb2


def expected_measurements(
    files: Sequence[str], agent: Path | None, registers: Sequence[str]
) -> attestation_pb2.ExpectedMeasurements:
    """Returns what agents will measure, from files as they will be installed. Raises BadInput."""
    expected = attestation_pb2.ExpectedMeasurements()
    for text in files:
        path, equals, file = text.partition("=")
        if not (path.startswith("/") and equals):
            raise BadInput(
                f"{text!r} is not PATH=FILE", "write it like /opt/gateway/gateway=build/gateway"
            )
        digest = file_part(Path(file), path).digest
        if digest == UNREADABLE:
            raise BadInput(f"{file} cannot be read, or is too large to be measured by agents")
        expected.files.add(name=path, digest=f"sha256:{digest.hex()}")
    if agent is not None:
        program = program_register(agent)
        if not (agent / "souverix" / "node").is_dir():
            raise BadInput(
                f"{agent} does not contain the packages of an agent",
                "give the directory that contains `souverix`, such as site-packages",
            )
        expected.registers.add(register=program.name, value=f"sha256:{program.value.hex()}")
    for text in registers:
        register, equals, value = text.partition("=")
        if not equals:
            raise BadInput(f"{text!r} is not REGISTER=DIGEST", "write it like kernel=sha256:…")
        expected.registers.add(register=register, value=value)
    return expected


def efi_program(text: str) -> attestation_pb2.MeasuredPart:
    """Returns a kernel or boot loader as firmware measures it. `text` is its file, or its digest. Raises BadInput."""
    if text.startswith("sha256:"):
        return attestation_pb2.MeasuredPart(digest=text)
    hint = "give the file that the node boots, such as vmlinuz or grubx64.efi; unpack it if it is a gzip file"
    try:
        digest = authenticode_digest(Path(text).read_bytes())
    except OSError as error:
        raise BadInput(f"{text} cannot be read: {error.strerror}", hint) from error
    if digest is None:
        raise BadInput(f"{text} is no complete EFI program", hint)
    return attestation_pb2.MeasuredPart(name=Path(text).name, digest=f"sha256:{digest.hex()}")
