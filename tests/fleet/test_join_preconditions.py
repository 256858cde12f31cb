"""Joins and tokens are checked against the present, and not only against the time of the token's creation."""

import shutil
from collections.abc import Iterator

import pytest

from controller.auth.identities import ClientIdentity
from controller.pki.signing import Ed25519Signer
from federation.events import features
from souverix.trust.certificates import fingerprint, parse_pem
from souverix.version import FEATURE_LEVEL
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import destroy, rebuild, replacement_token

PUBLIC_KEY = Ed25519Signer.generate().public_key.hex()


@pytest.mark.parametrize(("target", "is_recorded"), [("identity", True), ("certificate", True), ("identity", False)])
def test_revoking_a_user_invalidates_their_tokens(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, target: str, is_recorded: bool
) -> None:
    root, bob = fleet.root, fleet.add_user("bob", "fleet-admin")
    with monkeypatch.context() as patch:
        if not is_recorded:  # As in a token of release 0.1.0.
            patch.setattr(ClientIdentity, "to_issuer_certificate", lambda _: None)
        token = root.ctl("create token global --user bob -o json", user=bob).json["fullToken"]
    other_token = root.create_token("--user", "carol")
    fleet.advance(seconds=5)
    certificate = parse_pem((fleet.credentials_of(bob) / "identity.pem").read_bytes())[0]
    revoked = "user:bob" if target == "identity" else f"--fingerprint={fingerprint(certificate)}"

    root.ctl("pki revoke --domain global --reason stolen", revoked)

    assert "REVOKED" in root.ctl("get tokens").out
    assert "whose certificate was revoked" in fleet.ctl("--context=bob-again", "auth", "join", token, code=None).err
    fleet.ctl("--context=carol", "auth", "join", other_token)


def test_the_root_lists_the_zone_tokens_of_a_revoked_user_as_revoked(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    carol = fleet.add_user("carol", "domain-admin", "zone")
    zone.ctl("create token zone --node by-carol", user=carol)
    zone.create_token("--node", "by-admin")
    fleet.advance(seconds=5)

    root.ctl("pki revoke user:carol --domain global --reason stolen")
    fleet.advance(seconds=5)

    for controller in (zone, root):
        tokens = controller.ctl("get tokens --domain zone -o json").json["tokens"]
        states = {token["spec"]["node"]: token["state"] for token in tokens}
        assert states == {"by-carol": "JOIN_TOKEN_STATE_REVOKED", "by-admin": "JOIN_TOKEN_STATE_OPEN"}
    assert "for a join token" in zone.ctl("get tokens", user=carol, code=None).err


def test_a_token_causes_no_version_skew(fleet: Fleet) -> None:
    fleet.root.ctl(f"federation register-child old --public-key {PUBLIC_KEY} --feature-level 1")

    fleet.root.ctl("create token global --node n1")


def add_region_and_zone(fleet: Fleet) -> tuple[Controller, Controller]:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.use_local_admin(region)
    return region, zone


def revoke_region(fleet: Fleet) -> None:
    fleet.root.ctl("federation revoke-controller region-control --reason stolen")
    fleet.advance(seconds=RECONNECT_TIME_S + 15)


def test_a_region_that_knows_of_its_revocation_admits_no_controller(fleet: Fleet) -> None:
    region, zone = add_region_and_zone(fleet)
    earlier_token = replacement_token(zone)
    revoke_region(fleet)
    destroy(zone)

    assert "was revoked" in zone.install("join", earlier_token, code=1).err

    # The region does not forget what it has learned.
    fleet.partition(region)
    region.restart()
    fleet.advance(seconds=40)
    [item] = region.attention("UNKNOWN_TO_PARENT")
    assert "--child region --replace" in item.next_step
    assert "was revoked" in zone.install("join", earlier_token, code=1).err
    for command in (
        "create token region --child zone --replace --reason flood",
        "create token region --child other",
        f"federation register-child other --public-key {PUBLIC_KEY}",
    ):
        assert "was revoked" in region.ctl(command, code=None).err


def test_a_zone_that_an_unaware_revoked_region_has_rebuilt_is_reported(fleet: Fleet) -> None:
    region, zone = add_region_and_zone(fleet)
    fleet.partition(region)
    revoke_region(fleet)
    rebuild(fleet, zone)
    fleet.heal(region)
    rebuild(fleet, region)
    region.admin = fleet.root.admin
    fleet.advance(seconds=RECONNECT_TIME_S + 45)

    [item] = region.attention("REVOKED_CALLER")
    assert "create token region --child zone --replace" in item.next_step

    rebuild(fleet, zone)
    fleet.partition(zone)
    fleet.advance(seconds=40)
    assert not region.attention("REVOKED_CALLER")


def test_an_air_gapped_zone_that_a_revoked_region_has_rebuilt_is_reported(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    fleet.use_local_admin(region)

    def rebuild_island() -> None:
        destroy(island)
        shutil.rmtree(fleet.credentials_of(island.admin))
        island.join_by_files(replacement_token(island))
        island.start()
        fleet.advance(seconds=5)
        region.send_bundle(island, "--full")

    fleet.partition(region)
    revoke_region(fleet)
    rebuild_island()
    fleet.heal(region)
    rebuild(fleet, region)
    region.admin = fleet.root.admin
    fleet.advance(seconds=45)

    assert "BUNDLE_KEY_REVOKED" in island.send_bundle(region, "--full", code=None).err
    fleet.advance(seconds=35)
    [item] = region.attention("REVOKED_CALLER")
    assert "create token region --child island --replace" in item.next_step

    rebuild_island()
    island.send_bundle(region, "--full")
    fleet.advance(seconds=35)
    assert not region.attention("REVOKED_CALLER")


@pytest.fixture
def newer_auditor_role(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Runs the root at the next feature level. All controllers share one schema, so an existing role stands in."""
    level = FEATURE_LEVEL + 1
    with monkeypatch.context() as patch:
        patch.setattr("controller.replica.replica.FEATURE_LEVEL", level)
        fleet.root.restart()
    fleet.advance(seconds=5)
    monkeypatch.setattr(features, "get_declared_level", lambda element: level if element.name == "ROLE_AUDITOR" else 1)
    caches = (features.get_aspect_level, features._find_relevant_fields)  # noqa: SLF001
    for cache in caches:
        cache.cache_clear()
    yield
    for cache in caches:
        cache.cache_clear()


@pytest.mark.usefixtures("newer_auditor_role")
def test_an_older_controller_joins_only_under_data_that_it_can_apply(fleet: Fleet) -> None:
    root, zone = fleet.root, Controller(fleet, "zone", fleet.root)
    token = root.create_token("--child", "zone")
    root.ctl("create role-binding global/audit --role auditor --member user:bob")

    assert f"requires feature level {FEATURE_LEVEL + 1}" in zone.install("join", token, code=1).err
    register = f"federation register-child other --public-key {PUBLIC_KEY} --feature-level {FEATURE_LEVEL}"
    assert "VERSION_SKEW" in root.ctl(register, code=None).err

    root.ctl("delete role-binding global/audit")
    zone.install("join", token)
