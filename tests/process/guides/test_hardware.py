"""The TPM guide's enrollment, software attestation and verification work as written, with a real agent and swtpm."""

from collections.abc import Callable
from pathlib import Path

from tests.process.guides.reader import Reader, read_blocks, write_profile
from tests.process.updated_nodes import TOP
from tools.demo.transcripts import sessions_in
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.swtpm import Swtpm
from tools.lab.tpm_nodes import start_tpm_agent
from tools.lab.waiting import eventually

GUIDE = "security/hardware.md"
ZONE = DomainPlan("zone-1", "global", log="sqlite")


def test_a_node_with_a_registered_tpm_is_attested(new_tpm: Callable[..., Swtpm], tmp_path: Path) -> None:
    tpm = new_tpm()
    with LocalFederation(tmp_path / "federation", [TOP, ZONE]) as federation:
        federation.start_all()
        reader = Reader(tmp_path / "home", f"{write_profile(federation)} SOUVERIX_CONTEXT={ZONE.domain}")
        (reader.home / "delivery.csv").write_text(f"node,fingerprint\nedge-7,{tpm.fingerprints[0]}\n")

        sessions = [text for kind, text in read_blocks(f"{GUIDE}#enroll-a-node-with-a-tpm") if kind == "console"]
        [register], [print_join_command] = (sessions_in(f"```console\n{text}```")[0] for text in sessions)
        assert register.matches(reader.run(register.command))
        assert reader.run(print_join_command.command).startswith("souverix-node join --tpm --controller ")
        start_tpm_agent(federation, ZONE.domain, "edge-7", tpm)
        eventually(lambda: reader.run("souverixctl command ping edge-7 --wait"))

        reader.follow(f"{GUIDE}#attest-node-software")
        eventually(lambda: reader.follow(f"{GUIDE}#verify"))
