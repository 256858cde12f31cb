"""The steps of docs/security/hardware.md, with a real agent behind a relay, and swtpm."""

import json
from collections.abc import Callable
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.trust.keys import to_pem
from tests.process.ctl import Ctl
from tools.lab import boot
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.swtpm import Swtpm
from tools.lab.tpm_nodes import start_tpm_agent

ROOT, NODE = "global", "edge-7"


def release(ctl: Ctl, files: Path) -> None:
    key = Ed25519PrivateKey.generate()
    (files / "release.pem").touch(0o600)
    (files / "release.pem").write_bytes(to_pem(key))
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    signer = {"name": "release", "public_key_pem": public.decode(), "uses": ["SIGNER_USE_PAYLOAD"]}
    (files / "supply.json").write_text(json.dumps({"signers": [signer]}))
    ctl("set", "supply-policy", ROOT, "-f", f"{files}/supply.json")
    version = ("--component", "linux", "--component-version", "1", "--payload", f"{files}/vmlinuz-1")
    ctl(
        "create", "statement", *version, "--counter", "1", "--signing-key", f"{files}/release.pem",
        "--out", f"{files}/linux-1.json",
    )  # fmt: skip
    ctl(
        "create", "artifact", f"{ROOT}/linux-1", "--kind", "package", *version, "--envelope", f"{files}/linux-1.json",
        "--expect-kernel", f"{files}/vmlinuz-1", *(f"--expect-boot-loader={files / loader}" for loader in boot.LOADERS),
    )  # fmt: skip


def test_a_signed_kernel_is_verified_through_a_relay_and_a_changed_log_is_reported(
    new_tpm: Callable[..., Swtpm], tmp_path: Path
) -> None:
    tpm, files = new_tpm(), tmp_path / "boot"
    log = files / "boot.log"
    boot.main([str(tpm.path), str(files)])
    plans = [DomainPlan(ROOT, log="sqlite")]
    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, ROOT)
        federation.start_relay(ROOT, "mast")
        relay = federation.relay_address("mast")
        start_tpm_agent(federation, ROOT, NODE, tpm, "--boot-log", str(log), server=relay)
        release(ctl, files)
        ctl("set", "attestation-policy", ROOT, "--secure-boot", "--released-kernel")

        def attest(code: int) -> str:
            return ctl("create", "attestation", NODE, "--wait", "--wait-timeout", "3m", code=code).out

        proved, _, self_reported = attest(0).partition("Self-reported by the node's software")
        assert "Attested by the node's TPM:" in proved
        assert f"declared by domains/{ROOT}/artifacts/linux-1" in proved
        assert "agent.program" in self_reported
        assert r"unverified path: \EFI\linux\shimx64.efi" in proved
        uncovered = "firmware, initrd, kernel command line, root file system"
        assert f"not covered by boot attestation: {uncovered}" in proved
        assert f"not covered: {uncovered}" in " ".join(ctl("describe", "node", NODE).out.split())

        good = log.read_bytes()
        boot.main([str(tpm.path), str(files), "--kernel", "vmlinuz-2"])
        assert "EFI program 3 of 3 does not belong to a verified release" in attest(1)
        chain = " ".join(ctl("describe", "node", NODE).out.split())
        assert "boot failed EFI program 3 of 3" in chain
        log.write_bytes(good)
        assert "the boot log does not match the TPM's measurements" in attest(1)
        boot.main([str(tpm.path), str(files)])
        attest(0)
