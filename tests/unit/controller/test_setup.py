"""`souverix-controller setup`. tests/release/hosts/test_ansible_region.py starts what it makes."""

from __future__ import annotations

import stat
import subprocess
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner, Result

from controller.config.file import load_config
from controller.features.rotation.reconciler import SPARE
from controller.main import main
from controller.pki.key_store import AUTHORITY, KeyStore, authority_pem
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import TrustFiles, read_authority
from souverix.trust.keys import read_signing_key, read_tls_key

PASSPHRASE = "a long passphrase"
BEGIN = ("global", "--host", "192.0.2.1", "--trust-domain", "fleet.example", "--admin", "alice")
REGION = ("region-a", "--host", "192.0.2.2", "--parent", "global", "--level", "regional")


def setup(*arguments: str) -> Result:
    """Runs the command. It asks twice for the passphrase of a new federation."""
    return CliRunner().invoke(main, ["setup", *arguments], input=f"{PASSPHRASE}\n" * 2)


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_region_and_its_parent_know_each_other(directory: Path) -> None:
    for arguments in (BEGIN, (*REGION, "--admin", "bob")):
        done = setup(*arguments)
        assert done.exit_code == 0, done.output
    above = load_config(directory / "global" / "global.toml")
    region = load_config(directory / "region-a" / "region-a.toml")
    (child,) = above.children
    signing_key = read_signing_key((directory / "region-a" / "signing-key.pem").read_bytes())
    assert child.public_key == signing_key.public_key().public_bytes_raw().hex()
    assert (child.controller, child.domain) == (region.controller.id, region.controller.domain)
    assert (child.kind, child.level) == ("region", "regional")
    assert region.parent is not None
    assert region.parent.controller == above.controller.id
    assert region.parent.addresses == (above.listen.address,)
    assert region.trust.root_public_key == above.trust.root_public_key
    assert (above.access.admins, region.access.admins) == (("user:alice",), ("user:bob",))
    shown = TrustFiles.in_directory(directory / "region-a" / "tls").read()
    assert shown.path == ("global", "region-a")


def test_private_keys_are_for_their_owner_and_the_roots_are_encrypted(directory: Path) -> None:
    assert setup(*BEGIN).exit_code == 0
    private = [path for path in directory.rglob("*") if b"PRIVATE KEY" in content_of(path)]
    assert len(private) == 6
    assert {stat.S_IMODE(path.stat().st_mode) for path in private} == {0o600}
    readers = {"ca-key.pem": read_tls_key, "root-key.pem": read_signing_key}
    for name, read in readers.items():
        pem = (directory / "offline" / name).read_bytes()
        read(pem, PASSPHRASE.encode())
        with pytest.raises(KeyUnreadable):
            read(pem)


def content_of(path: Path) -> bytes:
    return path.read_bytes() if path.is_file() else b""


def test_nothing_is_overwritten(directory: Path) -> None:
    assert setup(*BEGIN).exit_code == 0
    assert setup(*REGION).exit_code == 0
    before = {path: content_of(path) for path in directory.rglob("*")}
    for arguments in (BEGIN, REGION, ("other", *BEGIN[1:])):
        done = setup(*arguments)
        assert done.exit_code == 1
        assert "exists already" in done.output
    assert {path: content_of(path) for path in directory.rglob("*")} == before


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("global", "--host", "192.0.2.1"), "--trust-domain for a new federation, or --parent"),
        (BEGIN[:-2], "--admin alice"),
        ((*BEGIN[:-1], "a lice"), "not a name"),
        (("Global", *BEGIN[1:]), "not a domain"),
        (("global", "--host", "controller-1", *BEGIN[3:]), "controller-1"),
    ],
)
def test_what_is_wrong_is_said_and_nothing_is_made(
    directory: Path, arguments: tuple[str, ...], cause: str
) -> None:
    done = setup(*arguments)
    assert done.exit_code != 0
    assert cause in done.output
    assert not [*directory.iterdir()]


def test_a_person_gets_a_certificate_of_the_authority_in_force(directory: Path) -> None:
    def issuer(out: str) -> object:
        done = CliRunner().invoke(main, ["issue-user", "a", "--config", str(file), "--out", out])
        assert done.exit_code == 0, done.output
        return TrustFiles.in_directory(directory / out).read().certificates[1]

    for arguments in (BEGIN, REGION):
        assert setup(*arguments).exit_code == 0
    file = directory / "global" / "global.toml"
    text = file.read_text().replace("/etc/souverix", str(file.parent))
    file.write_text(text.replace("/var/lib/souverix", str(directory / "lib")))
    first, other = (
        read_authority(directory / name / "ca", None, utc_now()) for name in ("global", "region-a")
    )
    with pytest.raises(AssertionError, match="start it first"):
        issuer("before")
    load_config(file).controller.data_dir.mkdir(parents=True)
    assert issuer("before") == first.certificate
    store = KeyStore(load_config(file).controller.data_dir)
    store.begin(Ed25519Signer.generate(), {AUTHORITY: authority_pem(other)})
    assert issuer("after") == other.certificate


@pytest.mark.parametrize(("entry", "says"), [(AUTHORITY, "rotated\n"), (f"{SPARE}1", "")])
@pytest.mark.usefixtures("outside")
def test_the_ansible_role_sees_that_the_key_store_has_the_authority(
    tmp_path: Path, entry: str, says: str
) -> None:
    tasks = Path(__file__).parents[3] / "deploy/ansible/roles/souverix/tasks/log_kind.yml"
    script = yaml.safe_load(tasks.read_text())[0]["ansible.builtin.shell"]["cmd"]
    script = script.replace("{{ souverix_data_dir }}", str(tmp_path))
    script = script.replace("{{ souverix_domain }}", "no-such-domain")
    KeyStore(tmp_path).begin(Ed25519Signer.generate(), {entry: b"pem"})
    ran = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    assert ran.stdout == says
