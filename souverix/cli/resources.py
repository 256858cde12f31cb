"""Generates the `get`, `describe`, `create`, `set` and `delete` commands for a resource kind.

A kind is defined by its message type, table columns and options. `editing` and `waiting` add the remaining verbs.
docs/develop/code.md shows how to add a kind.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from rich.text import Text

from souverix.cli import listing, options, verbs
from souverix.cli.component_options import ComponentEdits, fetch_reported_components
from souverix.cli.confirmation import MAX_NODES_WITHOUT_PROMPT, Subtree, any_of, confirm, dry_run, yes_option
from souverix.cli.documents import Encrypt, read_resource, read_resource_and_fields, reject_secret
from souverix.cli.kinds import KINDS, RESOURCES
from souverix.cli.output.output import as_document
from souverix.cli.requests import (
    apply_options,
    retry_on_etag_mismatch,
    send,
    unset,
    unset_option,
    with_fingerprint,
    with_named_fields,
)
from souverix.cli.results import Columns, present_details, present_rows, present_write
from souverix.cli.session import Session, Verbs
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.formatting import normalize_numbers
from souverix.settings.options import Decorator, combined
from souverix.unknown_fields import can_contain_unknown_fields, format_paths, iter_unknown

# Imported lazily: most commands need no cryptography.
lazy from souverix.cli.encryption import build_domain_encryptor

#: A server-computed field inside otherwise writable messages.
COMPUTED_FIELD = "config_hash"


@dataclass(frozen=True)
class NodeImpact:
    """Describes which writes to a resource affect nodes in its domain subtree, and may need confirmation."""

    #: The methods that can affect nodes: any of "Create", "Update" and "Delete".
    methods: Sequence[str]
    #: The spec fields that can affect nodes when they are updated.
    fields: Sequence[str]
    #: Returns the node filter for a spec. An empty filter matches all nodes.
    node_filter: Callable[[Any], str] = lambda spec: ""
    #: Prints the plan for a dry run, given the current and the proposed resource. Unlike `Resource.preview`, it costs a
    #: real write no requests.
    print_plan: Callable[[Session, Any, Any], None] | None = None


@dataclass(frozen=True, kw_only=True)
class Resource:
    """The CLI definition of a resource kind."""

    message: type[Any]
    #: The singular and plural display names, such as "role binding".
    noun: str
    plural: str
    #: The resource name pattern, such as "domains/*/policies/*", and its placeholder in help texts.
    names: str
    metavar: str = "DOMAIN/ID"
    #: A resource name to use in examples.
    example: str
    columns: Columns = field(default_factory=dict)
    #: The top-level fields that clients can write. `set -f` replaces each one that is present in the file.
    writable: Sequence[str] = ("spec",)
    #: The spec fields that `set -f` leaves unchanged if the file omits them.
    kept_if_omitted: Sequence[str] = ()
    #: The top-level message fields that the Create request sets, but the Update request cannot change.
    set_on_creation: Sequence[str] = ()
    #: The kind's name on the command line, if it differs from `noun`.
    word: str = ""
    #: List and watch options, named after the request fields that they set.
    filters: Sequence[Decorator] = ()
    #: Options for `create` and `set`, named after the spec fields that they set.
    spec_options: Sequence[Decorator] = ()
    #: Extra field values for Get requests.
    reading: Mapping[str, Any] = field(default_factory=dict)
    #: Extra field values for the List and Watch requests of `get`.
    listing_fields: Mapping[str, Any] = field(default_factory=dict)
    node_impact: NodeImpact | None = None
    #: Whether concurrent edits of different fields are merged.
    merges_by_field: bool = False
    #: Returns a warning, or an empty string, given the written resource and the option values.
    warning: Callable[[Any, Mapping[str, Any]], str] = lambda resource, given: ""
    #: Returns a summary that `describe` prints before the fields, or None.
    headline: Callable[[Any], Text | None] = lambda resource: None
    #: Prints a write's effect on nodes, given the old resource, the new resource and whether this is a dry run.
    preview: Callable[[Session, Any, Any, bool], None] | None = None

    def __post_init__(self) -> None:
        RESOURCES[self._cli_names[0]] = self

    @property
    def with_article(self) -> str:
        """The noun with its article."""
        return f"{'an' if self.noun[0] in 'aeiou' else 'a'} {self.noun}"

    @property
    def unchanged_help(self) -> str:
        """The paragraph that the help of an update has about repeating the current value, if any."""
        return self.merges_by_field * (
            "\n\nRepeating the current value prints `unchanged`, and overrules no concurrent change. If the command "
            "names a field that is in conflict, it decides that field instead."
        )

    @property
    def list_command(self) -> str:
        """The command that lists valid names for this kind."""
        return "get domains" if self.metavar == "DOMAIN" else f"get {self._cli_names[-1]}"

    @property
    def argument(self) -> Decorator:
        """The `name` argument for commands that operate on one resource."""
        return options.name_argument(self.names, self.metavar, self.list_command)

    @property
    def optional_argument(self) -> Decorator:
        """An optional `name` argument that defaults to an empty string."""
        return options.name_argument(self.names, self.metavar, self.list_command, required=False)

    def request(self, method: str, **fields: Any) -> Any:
        """Builds the request for a method, such as "Get"."""
        return GetMessageClass(self.request_type(method))(**fields)

    def get_request(self, name: str, **fields: Any) -> Any:
        """Builds the Get request for a full resource name."""
        request = self.request("Get", name=name, **fields)
        apply_options(request, self.reading)
        return request

    @property
    def field(self) -> str:
        """The name of the field that wraps the resource in requests, replies and files, such as "binding"."""
        messages = self.message.DESCRIPTOR.file.message_types_by_name
        wrapper = self.request_type("Update") or messages[f"Get{self.message.DESCRIPTOR.name}Response"]
        return self._find_resource_field(GetMessageClass(wrapper)())

    @property
    def writable_json_names(self) -> list[str]:
        """The JSON names of the writable fields."""
        return [self.message.DESCRIPTOR.fields_by_name[name].json_name for name in self.writable]

    def declared_fields(self, resource: Any, extra_fields: Sequence[str] = ()) -> dict[str, Any]:
        """Returns a JSON document with a resource's writable fields and any `extra_fields`."""
        declared_resource = self.message()
        FieldMask(paths=[*extra_fields, *self.writable]).MergeMessage(resource, declared_resource)
        return {
            field_name: value
            for field_name, value in normalize_numbers(as_document(declared_resource)).items()
            if value
        }

    def find_unknown(self, resource: Any) -> list[str]:
        """Returns the paths of the writable fields and enum values that only a newer release knows."""
        names = (*self.writable, *self.set_on_creation)
        return [path for name in names for path in iter_unknown(getattr(resource, name), prefix=f"{name}.")]

    def find_loss(self, before: Any, after: Any) -> BadInput | None:
        """Returns an error if replacing `before` with `after` would erase anything that this client cannot show."""
        if lost_paths := {*self.find_unknown(before)} - {*self.find_unknown(after)}:
            return self.build_too_new_error("replace", before.name, sorted(lost_paths))
        return None

    def build_too_new_error(self, verb: str, name: str, paths: Iterable[str]) -> BadInput:
        """Builds the error for an operation, such as "export", that would lose the unknown fields at `paths`."""
        return BadInput(
            f"cannot {verb} {self.noun} {options.short_name(name)}: it has fields from a newer release "
            f"({format_paths(paths)}), which would be lost",
            "upgrade this client",
        )

    def check_update(self, current: Any, changed: Any, paths: Iterable[str]) -> None:
        """Raises `BadInput` if taking the fields at `paths` from `changed` would erase unknown fields of `current`."""
        updated = deepcopy(current)
        FieldMask(paths=paths).MergeMessage(changed, updated, replace_message_field=True, replace_repeated_field=True)
        if error := self.find_loss(current, updated):
            raise error

    def check_blind_update(self, session: Session, changed: Any, paths: Iterable[str]) -> None:
        """Like `check_update`, but reads the current resource if a path can hide unknown fields. Raises `ApiError`."""
        message_paths = [path for path in paths if can_contain_unknown_fields(self.message.DESCRIPTOR, path)]
        if not message_paths:
            return
        try:
            current = self.extract_resource(session.connection.call(self.request("Get", name=changed.name)))
        except ApiError as error:
            if error.code not in (StatusCode.NOT_FOUND, StatusCode.PERMISSION_DENIED):
                raise
            return  # The write fails for the same reason, and is audited.
        self.check_update(current, changed, message_paths)

    def build_create_request(self, resource: Any) -> Any:
        """Builds the Create request for a resource, whose full name must be set."""
        request = self.request("Create")
        *parent_ids, resource_id = options.parse_resource_ids(self.names, resource.name, self.list_command)
        setattr(request, f"{self.field}_id", resource_id)
        if domain := "".join(parent_ids) or getattr(resource, "domain", ""):
            request.domain = domain
        for field_name in (*self.writable, *self.set_on_creation):
            if field_name == "spec" or resource.HasField(field_name):
                getattr(request, field_name).CopyFrom(getattr(resource, field_name))
        return request

    def extract_resource(self, reply: Message) -> Any:
        """Returns the resource in a reply."""
        return getattr(reply, self._find_resource_field(reply))

    def fetch(self, session: Session, name: str, **fields: Any) -> tuple[Any, Any]:
        """Fetches a resource by full name and returns (reply, resource). Raises `ApiError`."""
        reply = session.connection.call(self.get_request(name, **fields))
        return reply, self.extract_resource(reply)

    def update(self, session: Session, changed: Any, paths: Iterable[str], option_values: Mapping[str, Any]) -> Any:
        """Updates a resource and returns the reply. Raises `ApiError` and any error from `confirm`.

        Args:
            session: The CLI session.
            changed: The resource with its name, expected etag and new field values.
            paths: The update mask, such as `spec.labels`.
            option_values: The command's options, which are copied into the request.
        """
        mask = FieldMask(paths=paths)
        request = self.request("Update", update_mask=mask, **{self.field: changed})

        def fetch_before_and_after() -> tuple[Any, Any]:
            _, old_resource = self.fetch(session, changed.name)
            new_resource = self.message(name=old_resource.name, spec=old_resource.spec)
            mask.MergeMessage(changed, new_resource, replace_message_field=True, replace_repeated_field=True)
            return old_resource, new_resource

        impact = self.node_impact
        # The bare path "spec" replaces all spec fields.
        if impact and any([*path.split("."), ""][1] in ("", *impact.fields) for path in mask.paths):
            self.confirm_write(session, request, changed.name, fetch_before_and_after, option_values)
        return send(session, request, option_values)

    def affected_nodes(self, before: Any, after: Any) -> Subtree | None:
        """Returns the nodes that a write can change, or None if it changes none.

        `before` is None for a creation, and `after` for a deletion.
        """
        method = "Create" if before is None else "Delete" if after is None else "Update"
        impact = self.node_impact
        if impact is None or method not in impact.methods:
            return None
        if method == "Update" and all(
            getattr(before.spec, name) == getattr(after.spec, name) for name in impact.fields
        ):
            return None
        filters = (impact.node_filter(resource.spec) for resource in (before, after) if resource is not None)
        return Subtree(_resource_domain((after or before).name), any_of(filters))

    def confirmation_options(self, method: str) -> list[Decorator]:
        """Returns --yes if a method, such as "Update", can change many nodes."""
        return [yes_option] if self.node_impact and method in self.node_impact.methods else []

    def confirm_write(
        self,
        session: Session,
        request: Any,
        name: str,
        fetch_before_and_after: Callable[[], tuple[Any, Any]],
        option_values: Mapping[str, Any],
    ) -> None:
        """Previews a write and asks for confirmation if many nodes are affected.

        `fetch_before_and_after` returns the current resource and the proposed resource.
        """
        if self.preview:
            with suppress(ApiError):  # The actual write will report the error.
                self.preview(session, *fetch_before_and_after(), option_values["validate_only"])
        print_plan = self.node_impact and self.node_impact.print_plan
        if print_plan and option_values["validate_only"] and session.output.is_table:
            with suppress(ApiError):
                print_plan(session, *fetch_before_and_after())

        def count_nodes() -> int | None:
            try:
                count = Subtree(_resource_domain(name)).count(session)
                if count is not None and count <= MAX_NODES_WITHOUT_PROMPT:
                    return count
                affected_nodes = self.affected_nodes(*fetch_before_and_after())
                return affected_nodes.count(session) if affected_nodes else 0
            except ApiError:
                return None

        count = count_nodes()
        if (count is None or count > MAX_NODES_WITHOUT_PROMPT) and not (
            option_values["yes"] or option_values["validate_only"]
        ):
            dry_run(session, request)  # Do not prompt for a write that would be rejected.
            # Retry in case a failover has completed.
            count = count_nodes() if count is None else count
        confirm(session, count, option_values)

    def present_write(
        self, session: Session, reply: Any, name: str, outcome: str, option_values: Mapping[str, Any]
    ) -> None:
        """Prints the result of a write to the resource `name`. `outcome` is a past-tense verb, such as "created"."""
        present_write(session, reply, f"{self.noun} {options.short_name(name)} {outcome}")
        for _, value in reply.ListFields():
            if isinstance(value, self.message) and (warning := self.warning(value, option_values)):
                session.output.warn(warning)

    # Each of the following methods registers one command under a verb.

    def add_get(self, extra_help: str = "", example: str = "--domain region-a") -> None:
        """Registers the `get KIND [NAME]` command. `extra_help` is appended to its help text."""
        has_get = self.request_type("Get") is not None

        def run(session: Session, name: str = "", **option_values: Any) -> None:
            if name and not self.is_single_watch(option_values):
                reply, resource = self.fetch(session, name)
                present_rows(session, reply, self.columns, [resource])
                return
            empty_note = f"no {self.plural}"
            request = self.request("List", **self.listing_fields)
            if name and self.listing_fields:
                name = self.fetch(session, name)[1].name  # It can resolve to an inherited resource.
            reply = listing.send_list(session, request, option_values, self.columns, empty_note, name)
            inherited_from = getattr(reply, "inherited_from", ())
            if inherited_from and session.output.is_table:
                session.output.note(
                    f"{self.plural} may also be inherited from ancestor domains; see --domain "
                    f"{', '.join(inherited_from)}"
                )

        self.add_command(
            verbs.get,
            run,
            f"List {self.plural}{', or show one' if has_get else ''}. {extra_help}".strip(),
            example,
            *([self.optional_argument] if has_get else []),
            options.scope_options,
            *self.filters,
            listing.options(type(self.request("List"))),
        )

    @staticmethod
    def is_single_watch(option_values: Mapping[str, Any], *allowed_options: str) -> bool:
        """Returns whether the user asked to watch a single named resource, as in `get node NAME -w`.

        Raises `BadInput` if a list-only option is set, unless the option is in `allowed_options`.
        """
        listing.reject_selector(option_values)
        options.reject_other_options("a name", "name", "watch", *allowed_options)
        return bool(option_values.get("watch"))

    def add_describe(self, extra_help: str = "") -> None:
        """Registers the `describe KIND NAME` command, which shows all fields. `extra_help` is appended to its help
        text.
        """

        def run(session: Session, name: str) -> None:
            reply, resource = self.fetch(session, name)
            present_details(session, reply, resource, self.headline(resource))

        help = f"Show all fields of {self.with_article}. {extra_help}".strip()
        self.add_command(verbs.describe, run, help, self.example, self.argument)

    def add_create(self, example: str) -> None:
        """Adds `create KIND NAME`, which builds the resource from options, a file or both."""

        def run(session: Session, **option_values: Any) -> None:
            resource = self.build_from_options(session, option_values)
            request = self.build_create_request(resource)
            if self.confirmation_options("Create"):
                self.confirm_write(session, request, resource.name, lambda: (None, resource), option_values)
            reply = send(session, request, option_values)
            self.present_write(session, reply, resource.name, "created", option_values)

        self.add_command(
            verbs.create,
            run,
            f"Create {self.with_article} from options or a file. Options override values in the file.",
            f"{self.example} {example}",
            self.draft_options,
            *self.confirmation_options("Create"),
            options.write_options,
        )

    @property
    def draft_options(self) -> Decorator:
        """The parameters that define a complete resource: name, file and spec options."""
        return combined(self.optional_argument, self._file_option, *self.spec_options)

    def build_from_options(self, session: Session, option_values: dict[str, Any]) -> Any:
        """Builds a resource from the `draft_options`, removing "name" and "file" from `option_values`.

        Raises `BadInput`.
        """
        name, file = option_values.pop("name"), option_values.pop("file")
        encrypt = _select_encryptor(session, name, option_values)
        from_file = read_resource(file, self.field, self.message, encrypt) if file else self.message()
        if not name:
            name = options.full_name(self.names, f"{from_file.domain}/{from_file.id}", self.list_command)
            encrypt = _select_encryptor(session, name, option_values)
        resource = self.message(name=name, spec=from_file.spec)
        apply_options(resource.spec, option_values)
        if edits := ComponentEdits(option_values, encrypt):
            self._edit_components(session, resource, edits)
        return resource

    def _edit_components(self, session: Session, resource: Any, edits: ComponentEdits) -> list[str]:
        """Applies the component options, and returns the paths that they name.

        An omitted component name is inferred from the spec or the selected nodes.
        """
        spec, impact = resource.spec, self.node_impact

        def find_components() -> set[str]:
            return set(spec.components) or fetch_reported_components(
                session,
                domain=_resource_domain(resource.name),
                include_subtree=True,
                filter=impact.node_filter(spec) if impact else "",
            )

        return edits.apply_to(spec, find_components, resource.apply_status)

    def add_set(self, example: str, extra_help: str = "", after: Callable[[Session, Any], None] | None = None) -> None:
        """Registers the `set KIND NAME` command. See `add_action` for `extra_help` and `after`."""

        def run(session: Session, name: str, file: str | None, etag: str | None, **option_values: Any) -> None:
            updated_resource = self.message(name=name)
            replaced_fields: list[str] = []
            kept_fields: set[str] = set()
            encrypt = _select_encryptor(session, name, option_values)
            if file:
                from_file, file_fields = read_resource_and_fields(file, self.field, self.message, encrypt)
                kept_fields = set(self.kept_if_omitted) - file_fields
                if from_file.name not in ("", name):
                    raise BadInput(
                        f"{file} describes {from_file.name}, not {name}",
                        "use the same name on the command line as in the file",
                    )
                replaced_fields = [field for field in self.writable if from_file.HasField(field)]
                for replaced in replaced_fields:
                    getattr(updated_resource, replaced).CopyFrom(getattr(from_file, replaced))
                etag = etag or from_file.etag
            updated_resource.etag = etag or ""
            edits = ComponentEdits(option_values, encrypt)
            if edits and not file:
                option_values = with_fingerprint(option_values, name, etag, edits.file_contents)

            def write() -> Any:
                if edits and not file:
                    _, current_resource = self.fetch(session, name)
                    updated_resource.spec.CopyFrom(current_resource.spec)
                    updated_resource.etag = etag or current_resource.etag
                    updated_resource.apply_status.CopyFrom(current_resource.apply_status)
                set_paths = apply_options(updated_resource.spec, option_values)
                set_paths += unset(updated_resource.spec, option_values["unset"], set_paths)
                if edits:
                    named_paths = [*set_paths, *self._edit_components(session, updated_resource, edits)]
                    set_paths.append("components")
                if not set_paths and not file:
                    raise BadInput("no changes specified", "specify a field to change, or a file with -f")
                paths = replaced_fields or [f"spec.{path}" for path in set_paths]
                if omitted_fields := kept_fields.difference(set_paths):
                    spec_fields = updated_resource.spec.DESCRIPTOR.fields
                    paths = [f"spec.{field.name}" for field in spec_fields if field.name not in omitted_fields]
                if not edits or file:
                    self.check_blind_update(session, updated_resource, paths)
                    return self.update(session, updated_resource, paths, option_values)
                self.check_update(current_resource, updated_resource, paths)
                # Do not send the other fields back, because the controller rejects any that it does not know.
                sent_resource = self.message()
                sent_paths = {"name", "etag", *(f"spec.{path.partition('.')[0]}" for path in set_paths)}
                FieldMask(paths=sent_paths).MergeMessage(updated_resource, sent_resource)
                write_options = with_named_fields(option_values, current_resource, map("spec.{}".format, named_paths))
                return self.update(session, sent_resource, paths, write_options)

            reply = write() if etag else retry_on_etag_mismatch(write)
            suffix = f": {', '.join(replaced_fields).replace('_', ' ')}" if replaced_fields else ""
            self.present_write(session, reply, name, f"changed{suffix}", option_values)
            if after is not None:
                after(session, reply)

        self.add_command(
            verbs.set_,
            run,
            f"Update {self.with_article}. Options change individual fields. A file replaces the "
            f"entire {' or '.join(self.writable).replace('_', ' ')} that it contains.\n\nAn etag in "
            "the file is used unless --etag is given. If the etag no longer matches, the command "
            f"fails with exit code 4.{self.unchanged_help}{extra_help}",
            f"{self.example} {example}",
            self.argument,
            self._file_option,
            *self.spec_options,
            unset_option(self.message().spec, self.spec_options),
            *self.confirmation_options("Update"),
            options.change_options,
        )

    def add_delete(
        self,
        extra_help: str,
        method: str = "Delete",
        extra_options: Sequence[Decorator] = (),
        after: Callable[[Session, Any], None] | None = None,
    ) -> None:
        """Adds `delete KIND NAME`. See `add_action` for the arguments."""
        self.add_action(verbs.delete, method, extra_help, extra_options=extra_options, after=after)

    def add_action(
        self,
        group: Verbs,
        method: str,
        extra_help: str,
        reason: Decorator = options.reason_option,
        extra_options: Sequence[Decorator] = (),
        after: Callable[[Session, Any], None] | None = None,
    ) -> None:
        """Adds a command that calls an RPC on one resource, identified by name and optional etag.

        Args:
            group: The command group to add the command to.
            method: The RPC's verb, such as "Approve".
            extra_help: Additional help text.
            reason: The --reason option to use if the request has a reason field.
            extra_options: Additional options.
            after: Prints more about the reply, after the outcome.
        """

        def run(session: Session, name: str, **option_values: Any) -> None:
            request = self.request(method, name=name)
            if self.confirmation_options(method):
                self.confirm_write(session, request, name, lambda: (self.fetch(session, name)[1], None), option_values)
            reply = send(session, request, option_values)
            self.present_write(session, reply, name, f"{method.lower().removesuffix('e')}ed", option_values)
            if after is not None:
                after(session, reply)

        has_reason = "reason" in self.request_type(method).fields_by_name
        self.add_command(
            group,
            run,
            f"{method} {self.with_article}. {extra_help}",
            f"{self.example} --reason 'ticket 4711'" if has_reason else self.example,
            self.argument,
            *([reason] if has_reason else []),
            *extra_options,
            *self.confirmation_options(method),
            options.change_options,
            name="" if group in verbs.ALL else method.lower(),
        )

    def add_command(
        self, group: Verbs, run: Callable[..., None], help: str, example: str, *parameters: Decorator, name: str = ""
    ) -> None:
        """Adds a command to a group. `name` defaults to the name of the resource kind."""
        name = name or self._cli_names[-1 if group is verbs.get and self.columns else 0]
        help = f"{help}\n\n\b\nsouverixctl {group.name} {name} {example}"
        group.command(name, help=help)(combined(*parameters)(run))

    @property
    def _cli_names(self) -> list[str]:
        """The singular and plural command-line names of this kind."""
        return KINDS[self.word or self.noun.replace(" ", "-")]

    @property
    def _file_option(self) -> Decorator:
        return options.file_option(f"File with the spec or the complete {self.noun}")

    def request_type(self, method: str) -> Any:
        """Returns the request descriptor for a method, or None if the kind does not support the method."""
        descriptor = self.message.DESCRIPTOR
        noun = descriptor.name
        if method == "List":
            noun = f"{noun[:-1]}ies" if noun[-1] == "y" and noun[-2] != "e" else f"{noun}s"
        return descriptor.file.message_types_by_name.get(f"{method}{noun}Request")

    def _find_resource_field(self, message: Message) -> str:
        """Returns the name of the field that holds resources of this kind."""
        fields = message.DESCRIPTOR.fields
        return next(candidate.name for candidate in fields if candidate.message_type == self.message.DESCRIPTOR)


def _resource_domain(name: str) -> str:
    """Returns the domain ID in a full resource name."""
    return name.split("/")[1]


def _select_encryptor(session: Session, name: str, option_values: Mapping[str, Any]) -> Encrypt:
    """Returns the `Encrypt` function for a resource's domain.

    If the command does not support secrets, the returned function rejects them.
    """
    if not name or "key_holder" not in option_values:
        return reject_secret
    return build_domain_encryptor(session, name.split("/")[1], option_values["key_holder"])
