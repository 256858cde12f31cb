"""What the files of a component are made from: its release, its configuration, and its owner's settings."""

from __future__ import annotations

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
from souverix.node.updates.pin_files import why_unprotected
from souverix.settings.config_files import MANIFEST_FILE


class Sources:
    """The templates and values of a component. The constructor and all methods raise ValueError and OSError."""

    def __init__(self, settings: ComponentSettings, release: Path | None, config: str) -> None:
        """`release` is the directory of an unpacked release. `config` is canonical JSON with its secrets in clear."""
        self.release = release
        manifest, self._of_release = Manifest(), {}
        if release is not None and os.path.lexists(release / MANIFEST_FILE):
            manifest = parse_manifest(_text(release, MANIFEST_FILE))
            for path, each in manifest.files.items():
                if each.template:
                    self._of_release[path] = _text(release, each.template)
        self.manifest = replace(
            manifest,
            validate=settings.validate or manifest.validate,
            reload=settings.reload or manifest.reload,
            policy_files=settings.policy_files or manifest.policy_files,
        )
        self._of_policy, self.values = split_configuration(json.loads(config or "{}"))
        self.paths = sorted({*self._of_release, *self._of_policy})
        modes = [(path, each.mode, each.owner, each.group) for path, each in manifest.files.items()]
        inputs = json.dumps([self._of_release, modes, config]).encode()
        #: Equal for sources that give the same files. Empty: they give none. It must not leave the work directory.
        self.digest = hashlib.sha256(inputs).hexdigest() if self.paths else ""

    def templates(self, *, is_pinned: bool) -> dict[str, str]:
        """Returns all templates by path, if the policy may give those that it gives."""
        allowed = self.manifest.policy_files
        return merge_templates(
            self._of_release, self._of_policy, allowed if allowed or is_pinned else None
        )

    def file(self, path: str, text: str, original: File | None, *, is_private: bool) -> File:
        """Returns a file with the mode and owner of the manifest, or else of the `original`. Raises ValueError."""
        declared = self.manifest.files.get(path, FileDeclaration())
        like = original or File(content="", mode=0o644, uid=os.geteuid(), gid=os.getegid())
        if like.mode & 0o111:
            raise ValueError(
                f"{path} is executable on the node, and no template replaces a program"
            )
        owner, group = declared.owner or str(like.uid), declared.group or str(like.gid)
        try:
            uid = int(owner) if owner.isdecimal() else pwd.getpwnam(owner).pw_uid
            gid = int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
        except KeyError as error:
            raise ValueError(f"{path}: the node has no user or group {owner}:{group}") from error
        mode = int(declared.mode, 8) if declared.mode else like.mode
        mode &= 0o660 if is_private else 0o664
        return File(content=text.encode().decode("latin-1"), mode=mode, uid=uid, gid=gid)


def _text(release: Path, path: str) -> str:
    release = release.resolve()
    file = Directory(release).read(path)
    if file is None:
        raise ValueError(f"{MANIFEST_FILE}: the template {path} is not in the release")
    # Root runs the commands of the manifest.
    if os.geteuid() == 0 and (problem := why_unprotected(release / path, 0)):
        raise ValueError(f"the release cannot be trusted: {problem}")
    try:
        return file.content.encode("latin-1").decode()
    except UnicodeDecodeError as error:
        raise ValueError(f"{path} must be text in UTF-8") from error
