"""A node verifies images that the real cosign has signed."""

from __future__ import annotations

from typing import Any

import pytest

from souverix.node.updates.records import VerificationGrade
from tests.support.builders.signers import pinned, pins
from tests.unit.node.updates.verifier_steps import OTHER, ask, grade_of, target


@pytest.mark.parametrize("major", [2, 3])
def test_cosign_signature_verifies_the_image_digest(major: int, signed_images: Any, cosign: Any) -> None:
    image, text = signed_images[major], pins(pinned("ci", cosign.public_key.read_text(), "app"))
    signed = target(*image.signatures, digest=image.digest, image_id=OTHER)
    assert grade_of(ask(signed, text)) == (VerificationGrade.SIGNATURE, "ci", 0)
    assert ask(signed).proof is None, "another key"
    assert ask(target(*image.signatures, image_id=OTHER), text).proof is None, "another image"
