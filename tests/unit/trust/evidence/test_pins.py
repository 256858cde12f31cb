"""Signer pins and the signed rotations that update them."""

from itertools import permutations

import pytest

from souverix.trust.evidence.pins import MAX_PINS_BYTES, apply_rotations, read_pins
from tests.support.builders.signers import Signer, pin_section, pins_text, rotation

ALICE, BOB, CAROL, DAVE, VENDOR = map(Signer, ("alice", "bob", "carol", "dave", "vendor"))


def generation(number: int, *owners: Signer, name: str = "plant") -> str:
    sections = (owner.pinned("app", signs_pins=True) for owner in owners)
    return pins_text(*sections, VENDOR.pinned("modem"), name=name, generation=number, threshold=2)


FIRST = read_pins(generation(1, ALICE, BOB, CAROL).encode())


def test_key_is_valid_only_for_its_components() -> None:
    assert [*FIRST.get_signing_keys("modem")] == ["vendor"]
    assert (FIRST.covers("app"), FIRST.covers("other")) == (True, False)
    assert read_pins(pins_text(VENDOR.pinned("*")).encode()).covers("other")


def test_rotations_are_accepted_in_any_order_up_to_the_first_gap() -> None:
    chain = [
        rotation(generation(2, BOB, CAROL, DAVE), [ALICE, BOB]),
        rotation(generation(3, CAROL, DAVE), [DAVE, CAROL]),
        rotation(generation(4, ALICE, DAVE), [CAROL, DAVE]),
    ]
    for order in permutations(chain):
        last, followed = apply_rotations(FIRST, [b"\xff", b"[]", *order])
        assert (last.generation, followed) == (4, chain)
    assert apply_rotations(FIRST, chain[1:]) == (FIRST, [])


@pytest.mark.parametrize(
    ("text", "signers"),
    [
        (generation(2, CAROL, DAVE), [ALICE]),
        (generation(2, CAROL, DAVE), [ALICE, ALICE]),
        (generation(2, CAROL, DAVE), [ALICE, VENDOR]),
        (generation(2, CAROL, DAVE), [CAROL, DAVE]),
        (generation(1, CAROL, DAVE), [ALICE, BOB]),
        (generation(3, CAROL, DAVE), [ALICE, BOB]),
        (generation(2, CAROL, DAVE, name="staging"), [ALICE, BOB]),
    ],
    ids=["too few", "one twice", "a vendor", "the new", "the same", "a gap", "other pins"],
)
def test_invalid_rotations_are_not_applied(text: str, signers: list[Signer]) -> None:
    assert apply_rotations(FIRST, [rotation(text, signers)]) == (FIRST, [])


def test_removed_signers_cannot_sign_an_alternative_history() -> None:
    honest = rotation(generation(2, CAROL, DAVE), [ALICE, BOB])
    forks = [rotation(generation(number, ALICE, BOB), [ALICE, BOB]) for number in (2, 3)]
    assert apply_rotations(FIRST, [honest, *forks])[1] == [honest]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("name =", "not valid TOML"),
        (pins_text(), "at least one signer is required"),
        (ALICE.pinned("app"), "name is required"),
        (pins_text(ALICE.pinned()), "signers.alice has no signing permissions"),
        (pins_text(ALICE.pinned("app*")), "a component name or"),
        (pins_text(pin_section("a", "text", "app")), "signers.a.public_key: not a valid PEM public key"),
        (pins_text(pin_section("a", ALICE.public_pem + BOB.public_pem, "app")), "multiple keys"),
        (pins_text(ALICE.pinned("a"), pin_section("twin", ALICE.public_pem, "b")), "same key as another signer"),
        (pins_text(ALICE.pinned(signs_pins=True), threshold=2), "threshold is 2, but .* is 1"),
        (pins_text(ALICE.pinned("app"), require_statements=["app"]), "unknown setting"),
        ("#" * (MAX_PINS_BYTES + 1), "exceeds the size limit"),
    ],
    ids=range(11),
)
def test_invalid_pins_report_the_reason(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        read_pins(text.encode())
