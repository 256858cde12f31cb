"""Image sources: OCI layouts, registry references and default artifact IDs."""

from pathlib import Path

import pytest

from souverix.cli.commands.supply.images import compute_default_artifact_id
from souverix.cli.images.evidence import collect_evidence
from souverix.cli.images.layout import Layout
from souverix.cli.images.repository import Repository
from souverix.cli.images.source import ImageReader
from souverix.client.errors import BadInput
from souverix.formats import oci
from tests.support.builders.images import Blobs
from tests.unit.cli.images.signatures import BUNDLE, artifact, signature_of

REF_NAME = "org.opencontainers.image.ref.name"


def test_a_layout_is_read_by_tag_and_may_have_one_platform_only(tmp_path: Path) -> None:
    blobs = Blobs()
    absent, variant = blobs.manifest("amd64"), blobs.manifest("arm")
    variant["platform"] = {**variant["platform"], "variant": "v6"}
    digest = blobs.index(absent, blobs.manifest("arm64"), variant)
    root = blobs.add(oci.INDEX, blobs[digest])
    entries = [
        {**root, "annotations": {REF_NAME: "example.org/app:1"}},
        {**blobs.manifest("riscv64"), "annotations": {REF_NAME: "2"}},
        artifact(blobs, blobs.add(BUNDLE, signature_of(digest)), subject=root),
    ]
    tmp_path.joinpath("index.json").write_bytes(blobs[blobs.index(*entries)])
    tmp_path.joinpath("blobs/sha256").mkdir(parents=True)
    for name in blobs:
        tmp_path.joinpath("blobs", name.replace(":", "/")).write_bytes(blobs[name])
    reader = ImageReader(Layout(f"oci:{tmp_path}:1"))
    assert [image.architecture for image in reader.images(())] == ["amd64", "arm64"]
    assert len(collect_evidence(reader, digest, print).signatures) == 1
    with pytest.raises(BadInput, match=r"available images: 1, 2$"):
        ImageReader(Layout(f"oci:{tmp_path}"))

    tmp_path.joinpath("blobs", absent["digest"].replace(":", "/")).unlink()
    reader = ImageReader(Layout(f"oci:{tmp_path}@{digest}"))
    assert reader.images(["arm64"]) == [blobs.image(digest, "arm64")]
    with pytest.raises(BadInput, match=r"blob sha256:\w+ not found"):
        reader.images(())


@pytest.mark.parametrize(
    ("reference", "uri"),
    [
        ("a.example/nginx:1.27", "a.example/nginx@D"),
        ("docker://registry:5000/a/b_c:v1", "registry:5000/a/b_c@D"),
        ("[::1]:5000/app", "[::1]:5000/app@D"),
        ("nginx:1.27", None),
        ("library/nginx:1.27", None),
        ("example.org/../app:1", None),
    ],
)
def test_reference_specifies_its_registry(reference: str, uri: str | None) -> None:
    if uri:
        assert Repository(reference).uri("D") == uri
    else:
        with pytest.raises(BadInput, match="expected HOST/REPOSITORY"):
            Repository(reference)


def test_the_default_id_is_valid_and_keeps_the_version() -> None:
    assert compute_default_artifact_id("My_App", "v1.2.3+b4") == "my-app-v1-2-3-b4"
    assert compute_default_artifact_id("a" * 100, "1.0") == "a" * 59 + "-1-0"
