"""Step: a machine without any secret enrolls by its TPM. A copy of its disk is of no use with another TPM."""

from __future__ import annotations

from souverix.tpm.errors import OtherTpmError
from souverix.tpm.keys import NodeKeys
from souverix.trust.files import TrustFiles
from tools.lab.swtpm import Swtpm, is_installed
from tools.tour.node_return import LIVE, in_mode
from tools.tour.shell import play_line, program, shown, souverixctl
from tools.tour.stage import GLOBAL, TPM_NODE, ZONE_A1, Stage, StepFailed, expect


async def enroll_by_tpm(stage: Stage) -> str:
    """An administrator imports the maker's list. The machine learns its name from it, and becomes LIVE."""
    if not is_installed():
        summary = "not shown: swtpm, which simulates the TPM, is not installed"
        stage.display.say(summary, style="yellow")
        return summary
    federation, top = stage.federation, stage.client(GLOBAL)
    tpm = stage.cleanups.enter_context(Swtpm())
    listing = federation.directory / "from-the-maker.csv"
    listing.write_text(f"node,fingerprint\n{TPM_NODE},{tpm.fingerprints[0]}\n")
    await play_line(
        stage,
        f"{souverixctl(stage, ZONE_A1)} create endorsement-keys {ZONE_A1} -f {shown(listing)}",
    )
    tls = federation.directory / TPM_NODE
    await play_line(
        stage,
        f"{program('souverix-node')} enroll --tpm-device {shown(tpm.path)}"
        f" --controller {federation.enrollment_address(ZONE_A1)}"
        f" --root-fingerprint {federation.certificates.root_fingerprint} --tls {shown(tls)}",
    )
    federation.start_agent(ZONE_A1, TPM_NODE, tls=tls)
    stage.remember_processes()
    _, took_s = await stage.until(
        f"{TPM_NODE} live at {GLOBAL}", lambda: in_mode(top, LIVE, TPM_NODE)
    )
    stage.display.happened(
        f"{TPM_NODE} has its name from the list, and is LIVE at {GLOBAL}", took_s
    )

    disk = TrustFiles.in_directory(tls).key.read_bytes()
    expect(b"PRIVATE KEY" not in disk, "the key of its certificate is on its disk")
    with Swtpm() as other:
        try:
            await other.tpm.run(NodeKeys.from_pem(disk, other.tpm).check)
        except OtherTpmError as error:
            stage.display.happened(f"a copy of its keys, on another machine: {error}")
        else:
            raise StepFailed("its keys work in another TPM")
    return f"{TPM_NODE} enrolled by a simulated TPM; its keys work in no other"
