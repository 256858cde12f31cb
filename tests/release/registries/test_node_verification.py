"""A node verifies images that the real cosign has signed."""

from typing import Any

import pytest

from souverix.node.updates.records import VerificationGrade
from tests.support.builders.signers import pin_section, pins_text
from tests.unit.node.updates.verifier_steps import OTHER, call_verifier, grade_of, signed_target


@pytest.mark.parametrize("major", [2, 3])
def test_cosign_signature_verifies_the_image_digest(major: int, signed_images: Any, cosign: Any) -> None:
    image, text = signed_images[major], pins_text(pin_section("ci", cosign.public_key.read_text(), "app"))
    signed = signed_target(*image.signatures, digest=image.digest, image_id=OTHER)
    assert grade_of(call_verifier(signed, text)) == (VerificationGrade.SIGNATURE, "ci", 0)
    assert call_verifier(signed).proof is None, "another key"
    assert call_verifier(signed_target(*image.signatures, image_id=OTHER), text).proof is None, "another image"
