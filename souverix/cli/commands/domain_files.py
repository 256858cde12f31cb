"""The `controller` block of a domain's file (docs/reference/resource-files.md).

UpdateDomain cannot write the block. CreateDomain sets it, and ChangeAuthority replaces its autonomy or sync strategy.
"""

from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any

from souverix.cli.commands.federation.controller_settings import format_join_command
from souverix.cli.documents import BadField
from souverix.cli.output.output import as_document
from souverix.formatting import enum_field_name
from souverix.sync_modes import get_default_sync_mode
from souverix.v1 import authority_pb2, domain_pb2


def iter_controller_paths(content: Mapping[str, Any], domain: domain_pb2.Domain) -> Iterator[str]:
    """Yields the paths of the controller settings that a file replaces. Raises `BadField` for a null setting.

    `domain` is the parsed `content`. Autonomy and sync strategy are single values. An exported file omits a denied
    permission, so merging them by field would hide that the permission has been granted since.
    """
    if "controller" in content and content["controller"] is None:
        yield "controller"
    for name, value in (content.get("controller") or {}).items():
        if value is None:
            raise BadField(
                f"domain.controller.{name}",
                f"domain: controller.{name} cannot be cleared",
                "specify a value, or remove the field",
            )
    yield from (f"controller.{field.name}" for field, _ in domain.controller.ListFields())


def complete_controller(updated: domain_pb2.Domain, declared: domain_pb2.Domain) -> None:
    """Adds what a file's `controller` block implies to the domain in which its fields have been replaced."""
    if not declared.HasField("controller"):
        return
    settings = updated.controller
    settings.SetInParent()
    # Only a new domain can lack a level, and CreateDomain then chooses both defaults.
    if declared.controller.HasField("sync") and settings.level:
        settings.sync.mode = settings.sync.mode or get_default_sync_mode(settings.level)


def serialize_controller(domain: domain_pb2.Domain) -> dict[str, Any]:
    """Returns the `controller` block of an existing or proposed domain, without output fields."""
    settings = deepcopy(domain.controller)
    if settings.HasField("sync"):
        settings.sync.ClearField("overrides_settings")
        if domain.id:  # A stored strategy without a mode is continuous at every level.
            settings.sync.mode = settings.sync.mode or authority_pb2.SYNC_MODE_CONTINUOUS
    return as_document(settings)


def find_structural_change(current: domain_pb2.Domain, desired: domain_pb2.Domain) -> BadField | None:
    """Returns an error if a file changes something that `apply` sets only when it creates the domain."""
    domain, has_controller = current.id, current.HasField("controller")
    if desired.spec.parent not in (current.spec.parent, current.parent):
        next_step = "fix the file"
        if has_controller and not current.authority.record.awaits_controller:
            command = f"souverixctl federation move {domain} --new-parent {desired.spec.parent or 'PARENT'} --as NEW_ID"
            next_step += f", or move the site with `{command}`"
        elif current.parent:
            next_step += ", or declare a new domain with another ID"
        message = f"the parent of domain {domain} is {current.parent or 'none'}, and `apply` does not move a domain"
        return BadField("domain.spec.parent", message, next_step)
    if desired.HasField("controller") and not has_controller:
        if not current.parent:
            return BadField("domain.controller", "the root domain has no controller settings", "remove the block")
        return BadField(
            "domain.controller",
            f"domain {domain} was created without a controller, and `apply` declares one only at creation",
            f"remove the block, or first join a controller with `{format_join_command(current)}`",
        )
    retire_command = f"souverixctl federation retire {domain}"
    if has_controller and not desired.HasField("controller"):
        return BadField(
            "domain.controller",
            f"domain {domain} {describe_controller(current)}, and `apply` does not remove a controller",
            f"fix the file, or close the site permanently with `{retire_command}`",
        )
    if desired.controller.level != current.controller.level:
        return BadField(
            "domain.controller.level",
            f"the level of domain {domain} is {enum_field_name(current.controller, 'level')}, and cannot be changed",
            f"fix the file, or declare a new domain and close this one with `{retire_command}`",
        )
    return None


def describe_controller(domain: domain_pb2.Domain) -> str:
    """Returns a verb phrase such as "awaits its controller", or "" if the domain neither has nor awaits one."""
    record = domain.authority.record
    if record.awaits_controller:
        return "awaits its controller"
    return record.controller and f"has its own controller, {record.controller}"
