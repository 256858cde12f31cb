"""A next release, derived from a copy of this source tree, for testing features that this build does not know.

The next release adds one feature of each kind:

    field       `PolicySpec.owner`
    role        `inspector`
    event type  `policy_note`, which records the label "note" of a new policy, and is shown as `Policy.note`
"""

import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from souverix.version import FEATURE_LEVEL, VERSION
from tools.chaos.schedule import SITE
from tools.lab.builds import REPOSITORY, Build

NEXT_LEVEL = FEATURE_LEVEL + 1
NEXT_VERSION = f"{VERSION}+next"

#: Lower than the numbers of existing fields. Protobuf serializes unknown fields last, so the two builds encode the same
#: spec differently.
OWNER_FIELD = 3
NOTE_FIELD = 900
INSPECTOR_ROLE = 90


class Edit(NamedTuple):
    """Inserts `addition` after `anchor`, which must occur exactly once in the file."""

    path: str
    anchor: str
    addition: str


_LEVEL_OPTION = f"(souverix.v1.feature_level) = {NEXT_LEVEL}"

_NOTE_EVENT = f"""
    souverix.v1.PolicyNote policy_note = 900 [{_LEVEL_OPTION}, (aspect) = {{
      lane: LANE_CONTROL
      backlog: BACKLOG_KIND_POLICY
      urgency: URGENCY_PUSHED
      merge: MERGE_SILENTLY
      owner: OWNER_DOMAIN
    }}];
"""

_NOTE_METHODS = """
    async def write(self, request, caller, domain, subject, decide, **options):
        def decide_with_note(context):
            decide(context)
            if hasattr(request, "spec") and (text := request.spec.labels.get("note")):
                context.write(domain, subject, POLICY_NOTE, policy_pb2.PolicyNote(text=text))

        return await super().write(request, caller, domain, subject, decide_with_note, **options)

    def read(self, state_view, domain, subject):
        policy = super().read(state_view, domain, subject)
        if policy is not None and (note := POLICY_NOTE.read(state_view, domain, subject)):
            policy.note = note.text
        return policy
"""

POLICY_API = "controller/features/policies/api.py"
_EVENT_PROTO = "proto/souverix/internal/v1/event.proto"
_POLICY_PROTO = "proto/souverix/v1/policy.proto"

_NEXT_RELEASE = (
    Edit("souverix/version.py", f"\nFEATURE_LEVEL = {FEATURE_LEVEL}", " + 1"),
    # The field.
    Edit(_POLICY_PROTO, "message PolicySpec {", f"string owner = {OWNER_FIELD} [{_LEVEL_OPTION}];"),
    # The role.
    Edit(
        "proto/souverix/v1/options.proto",
        " ROLE_UNSPECIFIED = 0;",
        f"ROLE_INSPECTOR = {INSPECTOR_ROLE} [(value_feature_level) = {NEXT_LEVEL}];",
    ),
    Edit("controller/auth/roles.py", "    ANYBODY = 0\n", "    INSPECTOR = options_pb2.ROLE_INSPECTOR\n"),
    # The event type.
    Edit(_POLICY_PROTO, "package souverix.v1;", "message PolicyNote { string text = 1; }"),
    Edit(_POLICY_PROTO, "message Policy {", f"string note = {NOTE_FIELD} [(google.api.field_behavior) = OUTPUT_ONLY];"),
    Edit(_EVENT_PROTO, "oneof body {", _NOTE_EVENT),
    Edit(POLICY_API, "from typing import Any\n", "from federation.events.aspects import POLICY_NOTE\n"),
    Edit(POLICY_API, "    kind = POLICY\n", _NOTE_METHODS),
)

_WRITE_METHOD = "async def write(self, request, caller, domain, subject, decide, **options):\n"

#: Deliberate bugs that the upgrade test must detect.
BUGS = (
    # Acknowledges every second write without committing it.
    Edit(POLICY_API, _WRITE_METHOD, "        request.validate_only = subject.endswith(tuple('02468'))\n"),
    # Drops the new field.
    Edit(POLICY_API, _WRITE_METHOD, "        if subject.endswith('owned'): request.spec.ClearField('owner')\n"),
    # Overlooks a lagging controller.
    Edit("controller/fleet/skew_admission.py", "if has_active_controller(state, related)", f" and related != {SITE!r}"),
    # Computes different digests for the same state.
    Edit("federation/state/digests.py", "self.winner_sums.get(aspect, 0)", " + 1"),
    # Cannot read the audit position that the previous release has stored.
    Edit("controller/features/alerts/audit_export.py", "(await record.load())", "[:0]"),
)


def edit_sources(bugs: Iterable[Edit] = ()) -> dict[str, str]:
    """Returns the next release's changed files by path. Raises `AssertionError` if an edit no longer fits."""
    sources: dict[str, str] = {}
    for path, anchor, addition in (*_NEXT_RELEASE, *bugs):
        source = sources.get(path) or (REPOSITORY / path).read_text()
        assert source.count(anchor) == 1, f"{path} must contain {anchor!r} exactly once"
        sources[path] = source.replace(anchor, anchor + addition)
    return sources


def derive_next_build(directory: Path, bugs: Iterable[Edit] = ()) -> Build:
    """Creates the next release in a new directory. Raises `AssertionError` if an edit no longer fits the source."""
    for name in ("controller", "federation", "proto", "souverix"):
        shutil.copytree(REPOSITORY / name, directory / name)
    for path, source in edit_sources(bugs).items():
        (directory / path).write_text(source)
    subprocess.run([sys.executable, shutil.copy(REPOSITORY / "hatch_build.py", directory)], check=True)

    metadata = directory / f"souverix_control_plane-{NEXT_VERSION}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: souverix-control-plane\nVersion: {NEXT_VERSION}\n")
    return Build(NEXT_VERSION, NEXT_LEVEL, python_path=str(directory))
