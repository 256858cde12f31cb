"""Registry logins against a real registry."""

import base64
import json
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from controller.scheduling.steady_clock import wall_clock_ms
from souverix.cli.images.credentials import RegistryCredentials
from souverix.cli.images.source import ImageReader, fallback_tag
from souverix.client.errors import BadInput
from souverix.formats import oci
from tests.conftest import find_program
from tests.process.cli.images.conftest import scripted as scripted
from tests.support.builders.certificates import CertificateTree
from tests.support.processes.registry import Registry, SignedImage
from tests.support.processes.starter import ProcessStarter
from tests.unit.cli.images.auth_files import ALICE, auth_entry, write_auth_file
from tests.unit.cli.images.conftest import _new_user as _new_user
from tests.unit.cli.images.scripted_registry import HttpResponse, Request, ScriptedRegistry
from tests.unit.controller.features.supply.signers import DAY_MS, FactoryCa, der_chain

#: The password "secret" in bcrypt.
HTPASSWD = "alice:$2b$04$csbNBSHTc301uhvAvv0eh.c46LsMjPZ7z4.PP5OxdVyHDZz0oiOCW\n"


def test_login_with_a_private_ca_and_password(
    registry: Registry,
    signed_images: dict[int, SignedImage],
    scripted: ScriptedRegistry,
    start_process: ProcessStarter,
    certificate_tree: CertificateTree,
    tmp_path: Path,
) -> None:
    files = certificate_tree.controller("global")
    tmp_path.joinpath("htpasswd").write_text(HTPASSWD)
    private = Registry(
        find_program("docker-registry"),
        start_process,
        registry.storage,
        http={"tls": {"certificate": str(files.certificate), "key": str(files.key)}},
        auth={"htpasswd": {"realm": "test", "path": str(tmp_path / "htpasswd")}},
    )

    def digest(login: RegistryCredentials, **options: Any) -> str:
        auth_file = write_auth_file(tmp_path / "auth.json", {"auths": {private.address: auth_entry(login)}})
        name = f"{private.address}/signed/gateway:2.0"
        return ImageReader(scripted.open(name, plain_http=False, auth_file=auth_file, **options)).digest

    with pytest.raises(BadInput, match="failed to verify the TLS certificate"):
        digest(ALICE)
    with pytest.raises(BadInput, match="using the credentials for alice"):
        digest(RegistryCredentials("alice", "wrong"), ca_file=files.roots)
    assert digest(ALICE, ca_file=files.roots) == signed_images[2].digest
    installed = tmp_path / "XDG_CONFIG_HOME/containers/certs.d" / private.address
    installed.mkdir(parents=True)
    installed.joinpath("ca.crt").write_bytes(files.roots.read_bytes())
    assert digest(ALICE) == signed_images[2].digest


@pytest.mark.parametrize("login", [ALICE, None], ids=["password", "anonymous"])
def test_login_with_token_authentication(
    registry: Registry,
    signed_images: dict[int, SignedImage],
    scripted: ScriptedRegistry,
    start_process: ProcessStarter,
    tmp_path: Path,
    login: RegistryCredentials | None,
) -> None:
    now_ms, key = wall_clock_ms(), ec.generate_private_key(ec.SECP256R1())
    authority = FactoryCa(now_ms=now_ms)
    (certificate,) = der_chain(authority.issue("tokens", key.public_key(), until_ms=now_ms + DAY_MS))
    tmp_path.joinpath("root.pem").write_text(authority.pem)

    def issue(request: Request) -> HttpResponse:
        assert request.headers["Authorization"] == (login and login.basic_auth_header)
        asked = parse_qs(urlsplit(request.target).query)
        kind, name, action = asked["scope"][0].split(":")
        access = [{"type": kind, "name": name, "actions": [action]}]
        claims = {"iss": "test", "aud": asked["service"][0], "exp": (now_ms + DAY_MS) // 1000, "access": access}
        token = jwt.encode(
            claims, jwt.Key.load(key, "ES256"), headers={"x5c": [base64.b64encode(certificate).decode()]}
        )
        return HttpResponse(body=json.dumps({"token": token}).encode())

    scripted.answers["/token"] = issue
    token = {"realm": f"http://{scripted.address}/token", "service": "images", "issuer": "test"}
    private = Registry(
        find_program("docker-registry"),
        start_process,
        registry.storage,
        auth={"token": {**token, "rootcertbundle": str(tmp_path / "root.pem")}},
    )
    auths = {private.address: auth_entry(login)} if login else {}
    name = f"{private.address}/signed/gateway:3.0"
    reader = ImageReader(scripted.open(name, auth_file=write_auth_file(tmp_path / "auth.json", {"auths": auths})))
    assert (len(reader.images(())), reader.digest) == (2, signed_images[3].digest)
    assert len(scripted.requests) == 1


def test_distribution_has_no_referrers_api_and_requires_oci_media_types(
    registry: Registry, signed_images: dict[int, SignedImage]
) -> None:
    url, digest = f"http://{registry.address}/v2/signed/gateway/", signed_images[3].digest
    with httpx.Client(base_url=url, trust_env=False, timeout=60) as client:
        assert client.get(f"referrers/{digest}").status_code == 404
        assert client.get("manifests/3.0").status_code == 404
        listed = client.get(f"manifests/{fallback_tag(digest)}", headers={"Accept": oci.INDEX}).json()
    assert [manifest["artifactType"] for manifest in listed["manifests"]] == ["application/vnd.oci.empty.v1+json"]
