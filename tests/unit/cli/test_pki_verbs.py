"""Creating certificate files with the `pki` commands."""

import json
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.trust.files import TrustFiles
from tests.unit.cli.pki_steps import pki
from tests.unit.cli.pki_steps import workdir as workdir
from tests.unit.cli.scripted import ctl


async def ceremony() -> None:
    await pki("init", "--trust-domain", "fleet.example", "--passphrase-file", "secret", "--out", "root")
    above = ("--ca-dir", "root", "--passphrase-file", "secret")
    await pki("issue-ca", "global", *above, "--out", "ca-global")
    await pki("issue-ca", "region-a", "--ca-dir", "ca-global", "--out", "ca-region-a")


async def test_chain_is_issued_from_the_root_to_a_controller(workdir: Path) -> None:
    await ceremony()
    await pki(
        *("issue", "controller", "region-a-control", "--ca-dir", "ca-region-a"), *("--ip", "127.0.0.1", "--out", "tls")
    )
    credentials = TrustFiles.in_directory(workdir / "tls").read()
    assert str(credentials.identity) == "spiffe://fleet.example/region-a/controller/region-a-control"
    assert credentials.path == ("global", "region-a")
    result = await pki("inspect", "tls", "-o", "json")
    leaf = json.loads(result.out)["certificates"][0]
    name = "region-a.global.fleet.example"
    assert leaf["serves"] == [name, f"_nodes.{name}", "127.0.0.1"]
    assert "is valid and chains" in result.err


async def test_certificate_is_issued_without_transferring_the_key(workdir: Path) -> None:
    await ceremony()
    await pki("request", "--ca-key", "--out", "ca-zone")
    await pki(
        *("issue-ca", "edge-zone-a1", "--ca-dir", "ca-region-a", "--no-delegate"),
        *("--csr", "ca-zone/request.csr", "--out", "for-zone"),
    )
    assert not (workdir / "for-zone" / "ca-key.pem").exists()
    for name in ("ca.pem", "roots.pem"):
        (workdir / "for-zone" / name).rename(workdir / "ca-zone" / name)
    await pki("request", "--out", "gw")
    await pki(
        *("issue", "node", "gw-7", "--ca-dir", "ca-zone"),
        *("--csr", "gw/request.csr", "--lifetime", "2h", "--out", "gw"),
    )
    files = TrustFiles(workdir / "gw/chain.pem", workdir / "gw/key.pem", workdir / "gw/roots.pem")
    assert files.read().path == ("global", "region-a", "edge-zone-a1")
    assert "is valid and chains" in (await pki("inspect", "gw")).err


async def test_files_are_not_overwritten_by_default(workdir: Path) -> None:
    await ceremony()
    issue = ("issue", "user", "alice", "--ca-dir", "ca-region-a", "--out", "alice")
    await pki(*issue)
    before = (workdir / "alice/identity.pem").read_bytes()
    for arguments in (
        issue,
        ("init", "--trust-domain", "x.example", "--passphrase-file", "secret", "--out", "root"),
        ("issue-ca", "region-b", "--ca-dir", "ca-global", "--out", "ca-region-a"),
    ):
        result = await ctl("pki", *arguments)
        assert result.exit_code == ExitCode.CONFLICT
        assert "will not be overwritten" in result.err
    assert (workdir / "alice/identity.pem").read_bytes() == before
    await pki(*issue, "--replace")
    assert (workdir / "alice/identity.pem").read_bytes() != before


async def test_renewal_during_root_rotation_trusts_both_roots(workdir: Path) -> None:
    await ceremony()
    old = (workdir / "root/roots.pem").read_bytes()
    await pki("issue", "user", "alice", "--ca-dir", "ca-region-a", "--out", "alice")
    assert (workdir / "alice/roots.pem").read_bytes() == old
    for name in ("root", "ca-global", "ca-region-a"):
        (workdir / name).rename(workdir / f"old-{name}")
    await ceremony()
    new = (workdir / "root/roots.pem").read_bytes()
    issue = ("issue", "user", "alice", "--ca-dir", "ca-region-a", "--out", "alice", "--replace")
    for _ in range(2):
        await pki(*issue)
        assert (workdir / "alice/roots.pem").read_bytes() == old + new
    assert "is valid and chains" in (await pki("inspect", "alice")).err
    # A new member trusts the roots in its CA's directory.
    (workdir / "ca-region-a/roots.pem").write_bytes(new + old)
    await pki("issue", "user", "bob", "--ca-dir", "ca-region-a", "--out", "bob")
    assert (workdir / "bob/roots.pem").read_bytes() == new + old


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("issue", "user", "al ice", "--ca-dir", "ca-region-a", "--out", "new"), "invalid name"),
        (("issue", "user", "a", "--ca-dir", "missing", "--out", "new"), "failed to read"),
        (("issue", "user", "a", "--ca-dir", "ca-region-a", "--ip", "::1", "--out", "new"), "cannot have server names"),
        (("issue-ca", "global", "--ca-dir", "ca-region-a", "--out", "new"), "already in the issuer's path"),
        (("issue-ca", "x", "--ca-dir", "root", "--passphrase-file", "no", "--out", "new"), "No such file"),
        (("init", "--trust-domain", "Fleet!", "--passphrase-file", "secret", "--out", "new"), "invalid trust domain"),
        (("init", "--trust-domain", "a.b", "--passphrase-file", "short", "--out", "new"), "12 to 1023"),
    ],
)
async def test_failed_creation_reports_the_reason_and_leaves_no_files(
    workdir: Path, arguments: tuple[str, ...], expected_text: str
) -> None:
    await ceremony()
    (workdir / "short").write_text("short")
    result = await ctl("pki", *arguments)
    assert result.exit_code == ExitCode.USAGE
    assert expected_text in result.err
    assert not (workdir / "new").exists()


async def test_wrong_passphrase_is_rejected(workdir: Path) -> None:
    await ceremony()
    (workdir / "guess").write_text("another passphrase")
    result = await ctl(
        *("pki", "issue-ca", "region-b", "--ca-dir", "root"), *("--passphrase-file", "guess", "--out", "new")
    )
    assert result.exit_code == ExitCode.USAGE
    assert "wrong passphrase" in result.err


async def test_invalid_chain_has_a_distinct_exit_code(workdir: Path) -> None:
    await ceremony()
    await pki("issue", "user", "alice", "--ca-dir", "ca-region-a", "--out", "alice")
    await pki("init", "--trust-domain", "fleet.example", "--passphrase-file", "secret", "--out", "other")
    result = await ctl("pki", "inspect", "alice", "--roots", "other/roots.pem")
    assert result.exit_code == ExitCode.NOT_INTACT
    (workdir / "alice/roots.pem").unlink()
    result = await pki("inspect", "alice")
    assert "the chain was not verified" in result.err
