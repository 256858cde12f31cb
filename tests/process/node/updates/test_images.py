"""The updater receives only the image content that matches the digest and the node's platform."""

import json
import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.component import Component
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import (
    ComponentRecord,
    PayloadRef,
    Release,
    Target,
    Update,
    read_record,
    write_record,
)
from souverix.node.updates.states import UpdateState
from souverix.payloads.files import payload_file_name
from souverix.payloads.platforms import oci_architecture
from tests.support.builders.images import Blobs

OWN, OTHER = oci_architecture(os.uname().machine), "s390x"

UPDATER = """\
#!/bin/sh
case $1 in
inspect) cat "$SOUVERIX_DIR/installed" || true ;;
stage) cp "$SOUVERIX_PAYLOAD" "$STAGED" ;;
apply) printf 'version=%s\\ndigest=%s\\n' "$SOUVERIX_VERSION" "$SOUVERIX_IMAGE_ID" > "$SOUVERIX_DIR/installed" ;;
esac
"""


class Node:
    """The updater service, with the files of an agent. `staged` is the last archive that its updater got."""

    def __init__(self, path: Path, work_dir: str = "of-the-service") -> None:
        self.directory, self.staged = path / "components/app", path / "staged.tar"
        self.blobs, self._now_s = Blobs(), 0.0
        updater = path / "updater"
        updater.write_text(UPDATER)
        updater.chmod(0o755)
        settings = ComponentSettings(updater=str(updater), environment={"STAGED": str(self.staged)}, healthy_s=0.05)
        self._component = Component("app", settings, path, path / work_dir, monotonic_s=lambda: self._now_s)

    def file(self, digest: str) -> Path:
        return self.directory / "payloads" / payload_file_name(digest)

    def fetch(self, digest: str, architecture: str = OWN) -> Target:
        """Stores an image as the agent would, and returns its target."""
        image = self.blobs.image(digest, architecture)
        self.file(digest).parent.mkdir(exist_ok=True)
        for blob in image.blobs:
            self.file(blob.digest).write_bytes(self.blobs[blob.digest])
        payloads = tuple(PayloadRef(digest=b.digest, size_bytes=b.size_bytes) for b in image.blobs)
        release = Release(digest=digest, image_id=image.id, payloads=payloads)
        return Target(version="1", payload=image.manifest.digest, release=release)

    def update(self, target: Target) -> Update:
        """Steps until the update has ended, or waits."""
        write_record(self.directory, target)
        while (pause_s := self._component.step()) < 29:
            self._now_s += pause_s
        self._now_s += pause_s
        record = read_record(self.directory, ComponentRecord) or ComponentRecord()
        return record.update or record.history[0]


@pytest.mark.parametrize("work_dir", ["of-the-service", "."])
def test_updater_receives_an_archive_for_its_platform_only(tmp_path: Path, work_dir: str) -> None:
    node = Node(tmp_path, work_dir)
    blobs = node.blobs
    digest = blobs.index(blobs.manifest(OTHER, b"x"), blobs.manifest(OWN, b"a", b"b", b"a"))
    target = node.fetch(digest)
    assert node.update(target).state is UpdateState.SUCCEEDED
    (tmp_path / "layout").mkdir()
    subprocess.run(["tar", "-xf", node.staged, "-C", tmp_path / "layout"], check=True)
    packed = {f"sha256:{f.name}": f.read_bytes() for f in tmp_path.glob("layout/blobs/sha256/*")}
    assert packed == {name: blobs[name] for name in target.payloads[1:]}
    (entry,) = json.loads((tmp_path / "layout/index.json").read_text())["manifests"]
    assert entry["digest"] == target.payload
    assert not list((tmp_path / work_dir).glob("components/app/images/*")), "the archive is deleted"


@pytest.mark.parametrize("position", range(4), ids=["index", "manifest", "configuration", "layer"])
def test_tampered_blob_is_downloaded_again_and_never_reaches_the_updater(tmp_path: Path, position: int) -> None:
    node = Node(tmp_path)
    digest = node.blobs.index(node.blobs.manifest(OWN, b"layer"))
    target = node.fetch(digest)
    swapped = target.payloads[position]
    node.file(swapped).write_bytes(node.blobs[swapped][::-1])
    update = node.update(target)
    assert (update.state, update.reason) == (UpdateState.STAGING, f"image blob {swapped} is corrupt")
    assert not node.staged.exists()
    assert [payload for payload in target.payloads if not node.file(payload).exists()] == [swapped]
    assert node.update(node.fetch(digest)).state is UpdateState.SUCCEEDED


def test_image_for_another_platform_is_rejected(tmp_path: Path) -> None:
    node = Node(tmp_path)
    update = node.update(node.fetch(node.blobs.index(node.blobs.manifest(OTHER, b"x")), OTHER))
    assert update.state is UpdateState.FAILED
    assert update.reason == f"stage: the image does not support {OWN} (available: {OTHER})"
    assert not node.staged.exists()


def test_image_that_does_not_match_the_signed_digest_is_rejected(tmp_path: Path) -> None:
    node = Node(tmp_path)
    signed, other = (node.blobs.index(node.blobs.manifest(OWN, data)) for data in (b"a", b"b"))
    node.fetch(signed)
    target = node.fetch(other)
    assert target.release is not None
    update = node.update(replace(target, release=replace(target.release, digest=signed)))
    assert update.state is UpdateState.FAILED
    assert f"expected {target.image_id}" in update.reason
    update = node.update(replace(node.fetch(signed), payload=target.payload, config="{}"))
    assert (update.state, f"expected {target.payload}" in update.reason) == (UpdateState.FAILED, True)
    assert not node.staged.exists()
