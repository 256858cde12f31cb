"""`souverix-controller issue-user` issues a certificate on the controller's host, without a token."""

import shutil

from controller.config.referenced_files import KEY_DIRECTORY
from controller.pki.key_store import KeyStore
from controller.scheduling.steady_clock import utc_now
from souverix.trust.files import TrustFiles, write_ca
from souverix.trust.keys import to_pem
from tests.fleet.fleet import Fleet
from tests.support.builders.certificates import create_child_ca


def test_the_ca_in_the_key_store_takes_precedence_over_the_configured_one(fleet: Fleet) -> None:
    root = fleet.root
    root.stop()
    command = ("issue-user", "bob", "--config", root.settings_file, "--out")

    def issuer(out: str) -> object:
        root.run(*command, fleet.directory / out)
        return TrustFiles.in_directory(fleet.directory / out).read().certificates[1]

    active = KeyStore(root.data_dir).load_ca(utc_now())
    assert active is not None
    configured, ca_dir = create_child_ca(active, "other", utc_now()), fleet.directory / "ca"
    ca_dir.mkdir()
    write_ca(ca_dir, configured.certificates, to_pem(configured.key))
    tls_dir = shutil.copytree(root.data_dir / KEY_DIRECTORY, fleet.directory / "tls")
    root.configure({"ca.directory": str(ca_dir), "tls.directory": str(tls_dir)})
    assert issuer("from-key-store") == active.certificate

    shutil.rmtree(root.data_dir)
    assert "start the controller first" in root.run(*command, fleet.directory / "unaudited", code=1).err

    root.data_dir.mkdir()
    assert issuer("from-files") == configured.certificate
