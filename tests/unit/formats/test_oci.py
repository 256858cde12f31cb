"""The digest chain from an OCI image to its layers."""

import contextlib
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.formats import oci
from tests.support.builders.images import DOCKER_TYPES, Blobs


def two_platforms(blobs: Blobs) -> str:
    return blobs.index(blobs.manifest("amd64", b"base", b"app", b"base"), blobs.manifest("arm64", b"other"))


def test_one_platform_is_read_without_the_blobs_of_another() -> None:
    blobs = Blobs()
    digest = two_platforms(blobs)
    amd64, arm64 = oci.resolve_images(digest, blobs.__getitem__)
    assert (amd64.architecture, arm64.architecture) == ("amd64", "arm64")
    assert (len(amd64.layers), len(amd64.blobs), amd64.blobs[0].digest) == (3, 5, digest)
    assert {blob.digest: blob.size_bytes for blob in amd64.blobs + arm64.blobs} == {
        name: len(data) for name, data in blobs.items()
    }
    assert Blobs({b.digest: blobs[b.digest] for b in amd64.blobs}).image(digest, "amd64") == amd64


@pytest.mark.parametrize("position", range(3), ids=["index", "manifest", "configuration"])
def test_a_swapped_document_breaks_the_chain(position: int) -> None:
    blobs = Blobs()
    digest = two_platforms(blobs)
    swapped = blobs.image(digest, "amd64").blobs[position].digest
    blobs[swapped] = blobs[swapped].replace(b" ", b"\t")
    with pytest.raises(oci.InvalidImage, match=f"{swapped} does not match its digest"):
        blobs.image(digest, "amd64")


def test_image_for_another_platform_is_rejected() -> None:
    blobs = Blobs()
    single = blobs.manifest("arm64", b"layer", types=DOCKER_TYPES)
    assert blobs.image(single["digest"], "arm64").index is None
    with pytest.raises(oci.InvalidImage, match=r"not support amd64 \(available: arm64\)"):
        blobs.image(single["digest"], "amd64")
    with pytest.raises(oci.InvalidImage, match=r"not support riscv64 \(available: amd64, arm64\)"):
        blobs.image(two_platforms(blobs), "riscv64")
    mislabelled = blobs.index({**single, "platform": {"os": "linux", "architecture": "amd64"}})
    with pytest.raises(oci.InvalidImage, match="as amd64, but the image is built for arm64"):
        blobs.image(mislabelled, "amd64")


def test_entries_other_than_linux_images_are_skipped() -> None:
    blobs = Blobs()

    def entry(system: str, architecture: str, variant: str = "") -> dict[str, Any]:
        platform = {"os": system, "architecture": architecture, "variant": variant}
        return {**blobs.manifest(architecture, system.encode()), "platform": platform}

    digest = blobs.index(
        entry("unknown", "unknown"),
        entry("windows", "amd64"),
        entry("linux", "arm", "v6"),
        entry("linux", "arm", "v7"),
        entry("linux", "arm64", "v8"),
        entry("linux", "arm64"),
    )
    found = [image.architecture for image in oci.resolve_images(digest, blobs.__getitem__)]
    assert found == ["arm/v6", "arm", "arm64"]


VALUES = st.sampled_from([None, True, -1, 2, 1.5, "", "sha256:../x", [], [1], {}, {"os": 1}])


@given(st.data())
def test_a_malformed_document_raises_only_invalid_image(data: st.DataObject) -> None:
    blobs = Blobs()
    manifest = blobs.manifest("amd64", b"layer")
    name = data.draw(st.sampled_from([manifest["digest"], blobs.index(manifest)]))
    part = document = json.loads(blobs[name])
    while True:
        key = data.draw(st.sampled_from(list(part) if isinstance(part, dict) else [0]))
        if not isinstance(part[key], dict | list) or data.draw(st.booleans()):
            break
        part = part[key]
    part[key] = data.draw(VALUES)
    with contextlib.suppress(oci.InvalidImage):
        (image,) = oci.resolve_images(blobs.add("", document)["digest"], blobs.__getitem__)
        assert {blob.digest for blob in image.blobs} <= set(blobs)
