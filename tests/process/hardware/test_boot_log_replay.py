"""Boot logs are checked against swtpm and tpm2-tools."""

import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from souverix.cli.commands.supply.artifacts import measure_efi_binary
from souverix.tpm.boot_log import replay
from souverix.trust.agent_proofs import QUOTED_PCRS
from souverix.v1.attestation_pb2 import SECURE_BOOT_STATE_ON
from tools.lab.boot import KERNEL, LOADERS, main
from tools.lab.swtpm import Swtpm


def test_replay_matches_the_tpm_and_tpm2_eventlog(new_tpm: Callable[..., Swtpm], tmp_path: Path) -> None:
    if not shutil.which("tpm2_eventlog"):
        pytest.skip("tpm2_eventlog is not installed")
    swtpm = new_tpm()
    main([str(swtpm.path), str(tmp_path)])
    values = swtpm.tpm.read_pcrs({"sha256": QUOTED_PCRS})["sha256"]
    command = ["tpm2_eventlog", str(tmp_path / "boot.log")]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    theirs = dict(re.findall(r"(\d+) *: 0x(\w{64})", printed.partition("\npcrs:")[2]))
    assert {pcr: bytes.fromhex(theirs[str(pcr)]) for pcr in QUOTED_PCRS} == values
    assert "UnicodeName: SecureBoot" in printed
    boot = replay((tmp_path / "boot.log").read_bytes(), [values[pcr] for pcr in QUOTED_PCRS])
    assert boot.secure_boot == SECURE_BOOT_STATE_ON
    assert boot.programs == [measure_efi_binary(str(tmp_path / e)).digest for e in (*LOADERS, KERNEL)]
