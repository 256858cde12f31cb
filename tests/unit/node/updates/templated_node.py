"""A node whose component has configuration files from templates."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.records import Target, Update
from souverix.node.updates.states import UpdateState
from souverix.settings.config_files import FILES_KEY
from souverix.trust import secret_values
from souverix.trust.documents import sha256_digest
from tests.support.builders.archives import tar_of
from tests.unit.node.updates.soaking_node import Node

MANIFEST = """\
validate = 'test -e "$SOUVERIX_RELEASE/app.j2" && ! grep -R wrong "$SOUVERIX_FILES"'
reload = 'cat app.conf >> ../reloads'
files."app.conf".template = "app.j2"
"""
TEMPLATE = "port {{ values.port | default(1) }}\n"


class Host(Node):
    def __init__(self, path: Path, *names: str) -> None:
        super().__init__(path, *names)
        self.etc = path / "app/config"
        self.etc.mkdir()

    def packed(self, version: str, template: str = TEMPLATE, **more: str) -> Target:
        content = tar_of({"souverix.toml": MANIFEST, "app.j2": template, **more})
        digest = sha256_digest(content)
        file = self.path / "components/app/payloads" / digest.removeprefix("sha256:")
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(content)
        return Target(version=version, payload=digest)

    def update(self, target: Target, end: UpdateState = UpdateState.SUCCEEDED, **changes: Any) -> Update:
        """Waits for the end of the next update."""
        before = self.record().history
        self.want(replace(target, **changes))
        self.run_until(lambda: self.record().history != before, 90)
        update = self.record().history[0]
        assert update.state is end, update.reason
        return update

    def files(self) -> dict[str, str]:
        paths = (path for path in self.etc.rglob("*") if path.is_file())
        return {str(path.relative_to(self.etc)): path.read_text() for path in paths}

    def mode(self, path: str = "app.conf") -> int:
        return (self.etc / path).stat().st_mode & 0o7777

    def secret(self, value: str) -> str:
        secrets = NodeSecrets(self.path)
        text = secret_values.encrypt_secret(value, secrets.load_or_create_key().public_key(), ("port",))
        secrets.store({secret_values.compute_secret_id(text): (("port",), text)}, list)
        return text


def config_json(files: dict[str, str] | None = None, **values: object) -> str:
    document = values | ({FILES_KEY: files} if files else {})
    return json.dumps(document, sort_keys=True, ensure_ascii=False, separators=(",", ":"))
