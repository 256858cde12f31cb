"""Images and their signatures are read from a scripted registry over HTTP."""

import gzip
import itertools
import json
import random
from pathlib import Path

import pytest

from souverix.cli.errors import IntegrityError
from souverix.cli.images import source
from souverix.cli.images.evidence import collect_evidence
from souverix.cli.images.source import ImageReader, fallback_tag
from souverix.client.errors import BadInput, ClientError
from souverix.formats import oci
from souverix.trust.evidence.envelopes import PAYLOAD_TYPE, SPDX_TYPES
from tests.unit.cli.images.scripted_registry import HttpResponse, Request, ScriptedRegistry, scripted_registry
from tests.unit.cli.images.signatures import BUNDLE, artifact, signature_of
from tests.unit.controller.features.supply.signers import in_toto_statement
from tools.lab.layers import layer

ENDLESS = itertools.repeat(b" " * 65536)


@pytest.fixture
def image(scripted: ScriptedRegistry) -> oci.Image:
    """The image app:1."""
    digest = scripted.blobs.index(scripted.blobs.manifest("amd64", layer({"a": random.randbytes(2000)})))
    scripted.tag("1", digest)
    return scripted.blobs.image(digest, "amd64")


def saved_blobs(reader: ImageReader, directory: Path) -> list[bytes]:
    """Returns all blobs of the image, as they would be uploaded."""
    blobs = []
    for blob in reader.images(())[0].blobs:
        reader.save(blob, directory / "blob", lambda _: None)
        blobs.append((directory / "blob").read_bytes())
    return blobs


def test_the_tag_is_resolved_once(scripted: ScriptedRegistry, image: oci.Image, tmp_path: Path) -> None:
    reader = ImageReader(scripted.open("app:1"))
    scripted.tag("1", scripted.blobs.manifest("amd64", layer({"other": b""}))["digest"])
    assert saved_blobs(reader, tmp_path) == [scripted.blobs[blob.digest] for blob in image.blobs]


def test_referrers_api_is_paginated_and_invalid_evidence_is_tolerated(
    scripted: ScriptedRegistry, image: oci.Image
) -> None:
    blobs, reader = scripted.blobs, ImageReader(scripted.open("app:1"))
    good, foreign = signature_of(reader.digest), signature_of(image.id)
    huge = {**blobs.add(BUNDLE, b"huge"), "size": 2**40}
    bad = [artifact(blobs, layer) for layer in (blobs.add(BUNDLE, foreign), blobs.add(BUNDLE, b"["), huge)]
    pages = [blobs.index(*bad, blobs.add(oci.MANIFEST, b"{}")), blobs.index(artifact(blobs, blobs.add(BUNDLE, good)))]
    kind = {"Content-Type": oci.INDEX}
    scripted.answers[f"/v2/app/referrers/{reader.digest}"] = HttpResponse(
        200, blobs[pages[0]], {**kind, "Link": '</v2/app/next>; rel="next"'}
    )
    scripted.answers["/v2/app/next"] = HttpResponse(200, blobs[pages[1]], kind)
    warnings: list[str] = []

    evidence = collect_evidence(reader, reader.digest, warnings.append)

    assert [signature.document for signature in evidence.signatures] == [good]
    assert len(warnings) == 4
    assert "refers to a different image" in "".join(warnings)


@pytest.mark.parametrize(
    ("answer", "expected_text"),
    [
        (HttpResponse(503), "503"),
        (
            HttpResponse(
                200, b'{"schemaVersion":2,"manifests":[]}', {"Content-Type": oci.INDEX, "Link": '<?n=1>; rel="next"'}
            ),
            "pages",
        ),
    ],
)
def test_failure_to_list_referrers_is_not_treated_as_an_empty_list(
    scripted: ScriptedRegistry, image: oci.Image, answer: HttpResponse, expected_text: str
) -> None:
    reader = ImageReader(scripted.open("app:1"))
    scripted.answers[f"/v2/app/referrers/{reader.digest}"] = answer
    with pytest.raises((ClientError, oci.InvalidImage), match=expected_text):
        collect_evidence(reader, reader.digest, print)


def test_sboms_without_a_signature_are_found(scripted: ScriptedRegistry) -> None:
    blobs = scripted.blobs
    manifest = blobs.manifest("amd64")
    built = blobs.add(PAYLOAD_TYPE, in_toto_statement(SPDX_TYPES[0], {"by": "builder"}, "0" * 64))
    listed = artifact(blobs, {**built, "annotations": {"in-toto.io/predicate-type": SPDX_TYPES[0]}})
    about = {"vnd.docker.reference.digest": manifest["digest"]}
    scripted.tag("1", blobs.index(manifest, {**listed, "annotations": about}))
    attached = artifact(blobs, blobs.add("text/spdx+json", b"attached"))
    scripted.tag(f"{fallback_tag(manifest['digest'])}.sbom", attached["digest"])
    sboms = collect_evidence(ImageReader(scripted.open("app:1")), manifest["digest"], print).sboms
    assert {sbom.document for sbom in sboms} == {b"attached", b'{"by":"builder"}'}


@pytest.mark.parametrize(
    ("part", "answer", "expected_text"),
    [
        ("tag", HttpResponse(200, ENDLESS), "exceeds 4194304 bytes"),
        ("tag", HttpResponse(200, b"<html>"), "not valid JSON"),
        ("tag", HttpResponse(200, gzip.compress(b"{}"), {"Content-Encoding": "gzip"}), "not valid JSON"),
        ("tag", HttpResponse(404, b'{"errors":[{"message":"manifest unknown"}]}'), "404, manifest unknown"),
        ("tag", HttpResponse(500, ENDLESS), "500"),
        ("tag", HttpResponse(302, ENDLESS, {"Location": "1"}), r"too many redirects from .* \(limit 5\)"),
        ("tag", HttpResponse(302, b"", {"Location": "file:///etc/hostname"}), "non-TLS URL"),
        ("tag", HttpResponse(302, b"", {"Location": "http://127.0.0.1:99999/"}), "failed to read"),
        ("tag", HttpResponse(302, b"", {"Location": "http://[/"}), "failed to read"),
        ("tag", HttpResponse(401, b"", {"WWW-Authenticate": "Bearer"}), "does not specify a token server"),
        ("tag", HttpResponse(401, b"", {"WWW-Authenticate": "Basic"}), "no credentials found"),
        ("manifest", HttpResponse(200, b"{}"), "corrupt or was replaced"),
        ("config", HttpResponse(200, ENDLESS), "exceeds 4194304 bytes"),
        ("layer", HttpResponse(200, ENDLESS), "exceeds its declared size"),
        ("layer", HttpResponse(200, b"short"), "corrupt or was replaced"),
        ("layer", HttpResponse(200, b"cut", {"Content-Length": "9"}), "failed to read"),
    ],
)
def test_malicious_response_is_size_limited_and_reported(
    scripted: ScriptedRegistry, image: oci.Image, tmp_path: Path, part: str, answer: HttpResponse, expected_text: str
) -> None:
    paths = {
        "tag": "manifests/1",
        "manifest": f"manifests/{image.manifest.digest}",
        "config": f"blobs/{image.id}",
        "layer": f"blobs/{image.layers[0].digest}",
    }
    scripted.answers[f"/v2/app/{paths[part]}"] = answer
    with pytest.raises((ClientError, oci.InvalidImage), match=expected_text):
        saved_blobs(ImageReader(scripted.open("app:1")), tmp_path)


def test_user_supplied_digest_is_verified(scripted: ScriptedRegistry, image: oci.Image) -> None:
    scripted.tag(image.manifest.digest, scripted.blobs.manifest("arm64")["digest"])
    with pytest.raises(IntegrityError):
        ImageReader(scripted.open(f"app@{image.manifest.digest}"))


def test_documents_and_layers_cannot_fill_memory_or_disk(
    scripted: ScriptedRegistry, image: oci.Image, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "MAX_DOCUMENTS_BYTES", image.manifest.size_bytes)
    reader = ImageReader(scripted.open("app:1"))
    with pytest.raises(oci.InvalidImage, match="the image's metadata exceeds"):
        reader.images(())
    with pytest.raises(BadInput, match="not enough free space"):
        reader.save(image.layers[0]._replace(size_bytes=2**62), tmp_path / "blob", print)


@pytest.mark.parametrize("has_ranges", [True, False])
def test_interrupted_layer_download_resumes(
    scripted: ScriptedRegistry, image: oci.Image, tmp_path: Path, has_ranges: bool
) -> None:
    data = scripted.blobs[image.layers[0].digest]

    def answer(request: Request) -> HttpResponse:
        if request.headers["Range"] != "bytes=100-":
            return HttpResponse(200, data[:100], {"Content-Length": str(len(data))})
        return HttpResponse(206, data[100:]) if has_ranges else HttpResponse(200, data)

    scripted.answers[f"/v2/app/blobs/{image.layers[0].digest}"] = answer
    assert saved_blobs(ImageReader(scripted.open("app:1")), tmp_path)[-1] == data


def test_refresh_token_is_exchanged_and_credentials_are_not_sent_on_redirect(
    scripted: ScriptedRegistry, image: oci.Image, tmp_path: Path
) -> None:
    auth_file, digest = tmp_path / "auth.json", image.layers[0].digest
    auth_file.write_text(json.dumps({"auths": {scripted.address: {"identitytoken": "refresh"}}}))
    challenge = {"WWW-Authenticate": f'Bearer realm="http://{scripted.address}/token",service="s"'}
    with scripted_registry() as store:
        store.blobs = scripted.blobs
        scripted.answers["/token"] = lambda request: (
            HttpResponse(200, b'{"access_token":"t"}')
            if b"refresh_token=refresh" in request.body
            else HttpResponse(401)
        )
        scripted.answers[f"/v2/app/blobs/{digest}"] = lambda request: (
            HttpResponse(307, b"", {"Location": f"http://{store.address}/{digest}"})
            if request.headers["Authorization"] == "Bearer t"
            else HttpResponse(401, b"", challenge)
        )
        saved_blobs(ImageReader(scripted.open("app:1", auth_file=auth_file)), tmp_path)
        assert [request.headers["Authorization"] for request in store.requests] == [None]


def test_a_proxy_is_used(scripted: ScriptedRegistry, image: oci.Image, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"http://{scripted.address}")
    assert ImageReader(scripted.open("registry.example.org/app:1")).images(()) == [image]
    assert scripted.requests[0].target == "http://registry.example.org/v2/app/manifests/1"
