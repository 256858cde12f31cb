"""The inputs for rendering a component's files: its release, its configuration and its node-local settings."""

import grp
import hashlib
import json
import os
import pwd
from dataclasses import replace
from pathlib import Path

from souverix.manifest.declaration import (
    FileDeclaration,
    Manifest,
    merge_templates,
    parse_manifest,
    split_configuration,
)
from souverix.node.updates.config_files.directory import Directory, File
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.pin_files import find_unsafe_permissions
from souverix.settings.config_files import MANIFEST_FILE


class TemplateSources:
    """The templates and values of a component. The constructor and all methods raise ValueError and OSError."""

    def __init__(self, settings: ComponentSettings, release_dir: Path | None, config: str) -> None:
        """`release_dir` is the directory of an unpacked release. `config` is canonical JSON with secrets in
        plaintext.
        """
        self.release = release_dir
        manifest, self._release_templates = Manifest(), {}
        if release_dir is not None and os.path.lexists(release_dir / MANIFEST_FILE):
            manifest = parse_manifest(_read_release_file(release_dir, MANIFEST_FILE))
            for path, spec in manifest.files.items():
                if spec.template:
                    self._release_templates[path] = _read_release_file(release_dir, spec.template)
        self.manifest = replace(
            manifest,
            validate=settings.validate or manifest.validate,
            reload=settings.reload or manifest.reload,
            policy_files=settings.policy_files or manifest.policy_files,
        )
        self._policy_templates, self.values = split_configuration(json.loads(config or "{}"))
        self.paths = sorted({*self._release_templates, *self._policy_templates})
        modes = [(path, spec.mode, spec.owner, spec.group) for path, spec in manifest.files.items()]
        inputs = json.dumps([self._release_templates, modes, config]).encode()
        #: A digest of the rendering inputs, or empty if there are no templates. It covers plaintext secrets, so it must
        #: not leave the work directory.
        self.digest = hashlib.sha256(inputs).hexdigest() if self.paths else ""

    def templates(self, *, is_pinned: bool) -> dict[str, str]:
        """Returns all templates by path. Raises ValueError if a policy template is not allowed."""
        allowed_patterns = self.manifest.policy_files
        return merge_templates(
            self._release_templates, self._policy_templates, allowed_patterns if allowed_patterns or is_pinned else None
        )

    def build_file(self, path: str, text: str, original_file: File | None, *, is_private: bool) -> File:
        """Builds a file with the mode and owner from the manifest, defaulting to `original_file`'s. Raises
        ValueError.
        """
        spec = self.manifest.files.get(path, FileDeclaration())
        defaults = original_file or File(content="", mode=0o644, uid=os.geteuid(), gid=os.getegid())
        if defaults.mode & 0o111:
            raise ValueError(f"{path} is executable on the node; templates cannot replace executables")
        owner, group = spec.owner or str(defaults.uid), spec.group or str(defaults.gid)
        try:
            uid = int(owner) if owner.isdecimal() else pwd.getpwnam(owner).pw_uid
            gid = int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
        except KeyError as error:
            raise ValueError(f"{path}: user or group {owner}:{group} does not exist on the node") from error
        mode = int(spec.mode, 8) if spec.mode else defaults.mode
        mode &= 0o660 if is_private else 0o664
        return File(content=text.encode().decode("latin-1"), mode=mode, uid=uid, gid=gid)


def _read_release_file(release_dir: Path, path: str) -> str:
    release_dir = release_dir.resolve()
    file = Directory(release_dir).read(path)
    if file is None:
        raise ValueError(f"{MANIFEST_FILE}: the template {path} is not in the release")
    # The manifest's commands run as root, so only root may be able to modify the release.
    if os.geteuid() == 0 and (problem := find_unsafe_permissions(release_dir / path, 0)):
        raise ValueError(f"the release cannot be trusted: {problem}")
    try:
        return file.content.encode("latin-1").decode()
    except UnicodeDecodeError as error:
        raise ValueError(f"{path} must be UTF-8 text") from error
