import pytest

from souverix.trust.errors import NameInvalid
from souverix.trust.identity import Identity, Kind, get_domain_ca_identity, get_domain_dns_name, validate_dns_name


def test_identity_round_trips() -> None:
    node = Identity("fleet.example", "edge-zone-a1", Kind.NODE, "gw-7")
    assert str(node) == "spiffe://fleet.example/edge-zone-a1/node/gw-7"
    assert Identity.parse(str(node)) == node
    assert node.principal == "node:gw-7"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "https://fleet.example/edge/node/n1",
        "spiffe://fleet.example/edge/node",
        "spiffe://fleet.example/edge/node/n1/more",
        "spiffe://fleet.example/edge/robot/n1",
        "spiffe://fleet.example//node/n1",
        "spiffe://fleet.example/Edge/node/n1",
        "spiffe://fleet.example/edge/node/..",
        "spiffe://fleet.example/edge/node/n1?x=1",
        "spiffe://fleet.example/edge/node/n1\n",
        "spiffe://fleet.example:8443/edge/node/n1",
        "spiffe://user@fleet.example/edge/node/n1",
        "spiffe://FLEET.example/edge/node/n1",
        "spiffe://fleet..example/edge/node/n1",
        "spiffe://fleet.example/edge/user/" + "a" * 600,
    ],
)
def test_invalid_identity_is_rejected(text: str) -> None:
    with pytest.raises(NameInvalid):
        Identity.parse(text)


def test_only_the_root_ca_identity_is_root() -> None:
    assert Identity("fleet.example", "global", Kind.CA, "root").is_root
    assert not get_domain_ca_identity("fleet.example", "global").is_root
    assert not Identity("fleet.example", "global", Kind.USER, "root").is_root


def test_controller_dns_name_is_derived_from_its_domain_path() -> None:
    assert get_domain_dns_name(("global", "region-a"), "fleet.example") == "region-a.global.fleet.example"
    with pytest.raises(NameInvalid, match="longer than 253 characters"):
        get_domain_dns_name([f"{'d' * 60}{n}" for n in range(5)], "fleet.example")


@pytest.mark.parametrize("name", ["*.example.net", "Example.net", "a..b", "-a.b", "a b", "", "a/b"])
def test_wildcards_and_invalid_names_are_not_server_names(name: str) -> None:
    with pytest.raises(NameInvalid):
        validate_dns_name(name)
