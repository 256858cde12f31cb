"""A controller that never runs `join`, as in Helm, is replaced with `register-child --replace`."""

import time

import pytest

from controller.pki.key_store import KeyStore
from controller.pki.signing_keys import SigningKeys
from controller.scheduling.steady_clock import utc_now
from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import to_pem as certificates_to_pem
from souverix.trust.files import write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from souverix.v1.signing_key_pb2 import GetRootChainRequest
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import destroy
from tests.fleet.replication import assert_log_verifies, create_policy, policy_versions


def configure(fleet: Fleet, zone: Controller, generation: int) -> str:
    """Sets up an empty host whose CA is offline. Returns the command that registers it."""
    root, now, directory = fleet.root, utc_now(), zone.directory
    store, ca_key = KeyStore(root.data_dir), new_tls_key()
    parent_ca = store.load_ca(now)
    assert parent_ca is not None
    certificate = parent_ca.issue_ca(ca_key.public_key(), "zone", now, generation=generation)
    ca = IssuingCa(ca_key, (certificate, *parent_ca.certificates))
    for kind, name, path in (
        (Kind.CONTROLLER, zone.id, directory),
        (Kind.USER, zone.admin, fleet.credentials_of(zone.admin)),
    ):
        key = new_tls_key()
        path.mkdir(exist_ok=True)
        write_identity(path, to_pem(key), (ca.issue(key.public_key(), kind, name, now), *ca.intermediates))
        write_roots(path, ca.certificates[-1:])
    (directory / "ca.pem").write_bytes(certificates_to_pem([certificate]))
    public_key = zone.run("keygen", "--out", directory / "signing.pem").out.strip()
    zone.settings_file.write_text(f"""
        controller = {{id = "{zone.id}", domain = "zone", data_dir = "{zone.data_dir}"}}
        listen.address = "{zone.address}"
        log.kind = "sqlite"
        tls.directory = "{directory}"
        access.admins = ["user:{zone.admin}"]
        parent.controller = "{root.id}"
        parent.addresses = ["{root.address}"]
        parent.public_key = "{SigningKeys(store).public_key.hex()}"
        trust.root_public_key = "{root.api.GetRootChain(GetRootChainRequest()).current_public_key.hex()}"
        trust.signing_key = "{directory / "signing.pem"}"
    """)
    return (
        f"federation register-child zone --controller {zone.id} --public-key {public_key} "
        f"--ca-cert {directory / 'ca.pem'} --reason test"
    )


@pytest.mark.parametrize("is_air_gapped", [False, True])
def test_a_zone_with_a_custom_id_and_an_offline_ca_is_replaced(fleet: Fleet, is_air_gapped: bool) -> None:
    root, zone = fleet.root, Controller(fleet, "zone", fleet.root)
    zone.id, zone.admin = "cabinet-7", "zoe"
    root.ctl(configure(fleet, zone, generation=0))
    fleet.launch(zone)
    zone.change_key()
    create_policy(zone, "zone/before", durable_at="global")
    fleet.advance(seconds=3)
    destroy(zone)
    root.ctl("federation revoke-controller cabinet-7 --reason stolen")
    assert "--generation" in root.ctl(configure(fleet, zone, generation=0), "--replace", code=None).err
    destroy(zone)

    register = configure(fleet, zone, generation=int(time.time()))
    assert "pass --replace" in root.ctl(register, code=None).err
    for outcome in ("replaced", "unchanged"):
        assert outcome in root.ctl(register, "--replace").out
    if is_air_gapped:
        fleet.partition(zone)
    zone.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
    if is_air_gapped:
        assert "import the bundle again" in root.send_bundle(zone, "--full", code=None).err
        fleet.advance(seconds=RECONNECT_TIME_S)
        root.send_bundle(zone, "--full")
    create_policy(zone, "zone/after")
    if is_air_gapped:
        zone.send_bundle(root)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (root, zone):
        assert policy_versions(controller, "zone").keys() == {"before", "after"}
        assert_log_verifies(controller)
