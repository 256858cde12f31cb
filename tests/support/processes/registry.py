"""A real registry, and images in it that cosign has signed. `.ci/release registries` installs the programs."""

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import httpx

from souverix.formats import oci
from souverix.trust.evidence.envelopes import is_cosign_signature
from tests.support.builders.images import Blobs
from tests.support.processes.starter import ProcessStarter, free_port
from tools.lab.layers import layer

ARCHITECTURES = ("amd64", "arm64")

#: The number of packages per signed image, enough for syft's attestation to exceed the log's envelope size limit.
PACKAGES = 65

_ACCEPT = {"Accept": ", ".join(oci.INDEX_TYPES + oci.MANIFEST_TYPES)}


def run(*command: str | Path, home: Path) -> str:
    """Runs cosign or syft without network and without the user's settings. Returns its output."""
    quiet = {"COSIGN_PASSWORD": "", "SYFT_CHECK_FOR_APP_UPDATE": "false", "HOME": str(home)}
    done = subprocess.run(command, env=os.environ | quiet, cwd=home, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


class Registry:
    """A CNCF Distribution 2.8 registry. `storage` may be shared with another, and `settings` extend the defaults."""

    def __init__(self, program: Path, start: ProcessStarter, storage: Path, **settings: Mapping[str, Any]) -> None:
        port = free_port()
        self.address = f"127.0.0.1:{port}"
        self.storage = storage
        configuration = storage.with_name(f"registry-{port}.yaml")
        settings["http"] = {"addr": self.address, **settings.get("http", {})}
        settings["storage"] = {"filesystem": {"rootdirectory": str(storage)}}
        configuration.write_text(json.dumps({"version": "0.1", **settings}))
        self.process = start("registry", [program, "serve", configuration])
        self.process.wait_for_port(port)

    def push(self, blobs: Blobs, digest: str, name: str) -> str:
        """Pushes an index or a manifest as REPOSITORY:TAG. Returns HOST/REPOSITORY@DIGEST."""
        repository, _, tag = name.partition(":")
        with self._client(repository) as client:
            self._push(client, blobs, digest, tag)
        return f"{self.address}/{repository}@{digest}"

    def file_of(self, digest: str) -> Path:
        """Returns a blob's path in the registry's storage."""
        digits = digest.partition(":")[2]
        return self.storage / "docker/registry/v2/blobs/sha256" / digits[:2] / digits / "data"

    def bundles(self, reference: str) -> list[bytes]:
        """The Sigstore bundles that cosign 3 has stored for HOST/REPOSITORY@DIGEST."""
        repository, _, digest = reference.partition("/")[2].partition("@")
        with self._client(repository) as client:
            index = client.get(f"manifests/{digest.replace(':', '-')}").json()
        entries = index.get("manifests", ())
        manifests = [json.loads(self.file_of(entry["digest"]).read_bytes()) for entry in entries]
        return [self.file_of(manifest["layers"][0]["digest"]).read_bytes() for manifest in manifests]

    def _client(self, repository: str) -> httpx.Client:
        url = f"http://{self.address}/v2/{repository}/"
        return httpx.Client(base_url=url, headers=_ACCEPT, trust_env=False, timeout=60)

    def _push(self, client: httpx.Client, blobs: Blobs, digest: str, name: str) -> None:
        document = oci.parse(blobs[digest])
        if isinstance(document, oci.Index):
            for entry in document.manifests:
                self._push(client, blobs, entry.digest, entry.digest)
        else:
            for blob in (document.config, *document.layers):
                upload_url = httpx.URL(client.post("blobs/uploads/").headers["Location"])
                upload_url = upload_url.copy_add_param("digest", blob.digest)
                client.put(upload_url, content=blobs[blob.digest]).raise_for_status()
        kind = {"Content-Type": document.media_type}
        client.put(f"manifests/{name}", content=blobs[digest], headers=kind).raise_for_status()


class Cosign:
    """cosign 2 and 3, with one new key. `programs` maps each major version to its binary."""

    def __init__(self, programs: Mapping[int, Path], directory: Path) -> None:
        self._programs = programs
        self._directory = directory
        self.public_key = directory / "cosign.pub"
        self.run(3, "generate-key-pair")

    def run(self, major: int, *arguments: str | Path) -> str:
        """Runs cosign, and returns its output."""
        return run(self._programs[major], *arguments, home=self._directory)

    def sign(self, reference: str, major: int, *options: str) -> None:
        """Signs HOST/REPOSITORY@DIGEST."""
        self.run(major, "sign", *self._offline(major), *options, reference)

    def attest(self, reference: str, major: int, kind: str, predicate: Path) -> None:
        """Attaches an attestation. `kind` is a type such as cyclonedx, spdxjson or slsaprovenance1."""
        options = (*self._offline(major), f"--type={kind}", f"--predicate={predicate}")
        self.run(major, "attest", *options, reference)

    def signatures(self, registry: Registry, reference: str, major: int) -> list[bytes]:
        """The signatures of one kind of HOST/REPOSITORY@DIGEST, as an artifact holds them."""
        if major == 2:
            return self.run(2, "download", "signature", reference).encode().splitlines()
        digest = reference.partition("@")[2]
        return [bundle for bundle in registry.bundles(reference) if is_cosign_signature(bundle, digest)]

    @staticmethod
    def _offline(major: int) -> list[str]:
        without_services = ["--use-signing-config=false"] if major == 3 else []
        return ["--yes", "--key=cosign.key", "--tlog-upload=false", *without_services]


class SignedImage(NamedTuple):
    """An index with a manifest for each of `ARCHITECTURES`. It has packages, but no program."""

    blobs: Blobs
    digest: str
    #: HOST/REPOSITORY:TAG. Tests leave this repository as it is.
    reference: str
    signatures: list[bytes]
    #: The SBOMs from syft, by architecture. Each is attested for its manifest.
    sboms: dict[str, Path]


def sign_images(registry: Registry, cosign: Cosign, syft: Path, directory: Path) -> dict[int, SignedImage]:
    """Builds two versions of an image, which share a layer: 2.0 with cosign 2 and CycloneDX, 3.0 with 3 and SPDX."""
    formats = {2: ("cyclonedx-json", "cyclonedx"), 3: ("spdx-json", "spdxjson")}
    images = {}
    for major, (form, kind) in formats.items():
        blobs, version = Blobs(), layer({"version": b"%d.0" % major})
        manifests = {
            architecture: blobs.manifest(architecture, layer(_system_files(architecture)), version)
            for architecture in ARCHITECTURES
        }
        digest, name = blobs.index(*manifests.values()), f"signed/gateway:{major}.0"
        reference = registry.push(blobs, digest, name)
        cosign.sign(reference, major)
        sboms = {architecture: directory / f"{architecture}.{form}" for architecture in ARCHITECTURES}
        for architecture, manifest in manifests.items():
            subject = reference.replace(digest, manifest["digest"])
            if not sboms[architecture].exists():  # Both versions have the same packages.
                outputs = [f"--output={form}={architecture}.{form}" for form, _ in formats.values()]
                only = "--override-default-catalogers=dpkg-db-cataloger"
                run(syft, "scan", only, *outputs, f"registry:{subject}", home=directory)
            cosign.attest(subject, major, kind, sboms[architecture])
        signatures = cosign.signatures(registry, reference, major)
        images[major] = SignedImage(blobs, digest, f"{registry.address}/{name}", signatures, sboms)
    return images


def _system_files(architecture: str) -> dict[str, bytes]:
    """Returns files that syft detects as Debian 12 with the packages `sample-0` and so on, in version 1.0-1."""
    status = "".join(
        f"Package: sample-{number}\nStatus: install ok installed\nArchitecture: {architecture}\n"
        f"Maintainer: Nobody <nobody@example.org>\nVersion: 1.0-1\nDescription: A sample\n\n"
        for number in range(PACKAGES)
    )
    return {"etc/os-release": b'ID=debian\nVERSION_ID="12"\n', "var/lib/dpkg/status": status.encode()}
