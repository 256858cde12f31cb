"""Records a node whose keys are in a TPM, and whose agent runs the updater service.

Its component `vault` has a secret in its configuration files. The service is killed while it applies the broken 2.0.
"""

import json
import shutil
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from souverix.node.storage.tpm_secrets import TpmSecrets
from souverix.tpm.keys import NodeKeys
from souverix.trust.certificates import parse_pem
from souverix.trust.files import read_roots, write_identity, write_roots
from souverix.trust.secret_values import compute_secret_id, encrypt_secret
from tests.process.released_files.hsm import souverixctl
from tests.process.released_files.node import TEMPLATES, Node, configure, write_release
from tests.process.released_files.recording import Recording, replace_owner
from tools.lab.swtpm import Swtpm

NAME = "tpm"

#: The state of the simulated TPM.
TPM_STATE = "devices/swtpm"

PASSWORD = "open-sesame-1"


def record(recording: Recording) -> None:
    node = Node(recording, NAME)
    node.install({"vault": {}}, secrets_directory=str(recording.tmpfs))
    write_release(recording, "vault", "1.0", TEMPLATES)
    write_release(recording, "vault", "2.0", TEMPLATES | {"broken": ""})
    with Swtpm() as swtpm:
        keys = NodeKeys.create(swtpm.tpm)
        _enroll(recording, node.state_dir / "tls", keys)
        secrets = TpmSecrets(node.state_dir, str(recording.tmpfs), keys.secrets)

        def deliver_secret(value: str) -> str:
            ciphertext = encrypt_secret(value, keys.secrets.public_key(), ("password",))
            stored, errors = secrets.reencrypt_for_local_key(
                {compute_secret_id(ciphertext): (("password",), ciphertext)}
            )
            assert not errors
            node.secrets.store(stored, list)
            return ciphertext

        first = configure(node.download("vault", "1.0"), deliver_secret(PASSWORD))
        second = configure(node.download("vault", "2.0"), deliver_secret("open-sesame-2"))
        with node.run_service():
            assert node.update(vault=first)["vault"].state == "SUCCEEDED"
            node.crash_during_update("vault", second)
        swtpm.stop()
        shutil.copytree(swtpm.path.with_name("state"), recording / TPM_STATE, ignore=shutil.ignore_patterns(".lock"))
    node.forget_calls()
    recording.save_values(NAME, read_values(recording))


def read_values(recording: Recording) -> dict[str, object]:
    return Node(recording, NAME).read_values()


def replace_owner_in_journal(node: Node) -> None:
    """Applies `replace_owner` to the encrypted parts of the journal. The TPM must have unwrapped the local keys."""
    file = node.state_dir / "components/vault/generations/journal.json"
    text = file.read_text()
    journal = json.loads(text)
    for generation in (journal["current"], journal["staged"], *journal["earlier"]):
        if isinstance(generation, str):
            plaintext = replace_owner(json.dumps(node.secrets.decrypt_local(generation)))
            text = text.replace(generation, node.secrets.encrypt_local(json.loads(plaintext)))
    file.write_text(text)


def _enroll(recording: Recording, directory: Path, keys: NodeKeys) -> None:
    """Writes the node's credentials, with a certificate from the CA that `hsm.record` has created."""
    request = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(keys.tls, hashes.SHA256())
    request_file, issued = recording.directory.with_name("node.csr"), recording.directory.with_name("issued")
    request_file.write_bytes(request.public_bytes(Encoding.PEM))
    souverixctl("pki issue node vault-1 --ca-dir", recording / "hsm/ca", "--csr", request_file, "--out", issued)
    directory.mkdir(mode=0o700)
    write_identity(directory, keys.to_pem(), parse_pem((issued / "chain.pem").read_bytes()))
    write_roots(directory, read_roots(issued / "roots.pem"))
