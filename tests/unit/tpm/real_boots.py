"""Reads the recorded boots that tests/boot_logs/README.md describes."""

from pathlib import Path

from souverix.trust.agent_proofs import QUOTED_PCRS

DIRECTORY = Path(__file__).parents[2] / "boot_logs"


def read_boot(name: str) -> tuple[bytes, list[bytes]]:
    """Returns a boot's log, and the values of the PCRs that an agent quotes."""
    values = (DIRECTORY / f"{name}.pcrs").read_text().split()
    log = (DIRECTORY / f"{name}.log").read_bytes()
    return log, [bytes.fromhex(values[pcr]) for pcr in QUOTED_PCRS]
