"""Gives a kind of resource its commands `get`, `describe`, `create`, `set` and `delete`.

A kind is declared by its message, the columns of its table and its options. `editing` and `waiting` add the other
verbs. docs/develop/code.md shows how to add a kind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from souverix.cli import listing, options, verbs
from souverix.cli.component_options import ComponentEdits, fetch_reported_components
from souverix.cli.confirmation import (
    MAX_NODES_WITHOUT_PROMPT,
    Subtree,
    any_of,
    confirm,
    dry_run,
    yes_option,
)
from souverix.cli.documents import Encrypt, read_resource, reject_secret
from souverix.cli.kinds import KINDS, RESOURCES
from souverix.cli.output.output import as_document
from souverix.cli.requests import (
    fill,
    repeat_if_changed,
    send,
    unset,
    unset_option,
)
from souverix.cli.results import Columns, present_details, present_rows, present_write
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, Refused
from souverix.formatting import whole_numbers
from souverix.settings.options import Decorator, combined

#: The field that controllers compute inside of what clients write.
COMPUTED = "config_hash"


@dataclass(frozen=True)
class NodeImpact:
    """How a resource changes the nodes of its domain and below. Such writes are confirmed."""

    #: The methods that can change nodes, of "Create", "Update" and "Delete".
    methods: Sequence[str]
    #: The fields of the spec whose update can change nodes.
    fields: Sequence[str]
    #: Returns the filter of the nodes that a spec applies to; empty for all.
    node_filter: Callable[[Any], str] = lambda spec: ""


@dataclass(frozen=True, kw_only=True)
class Resource:
    """One kind of resource."""

    message: type[Any]
    #: What people call one, such as "role binding", and several.
    noun: str
    plural: str
    #: The form of names, such as "domains/*/policies/*", and how the help shows them.
    names: str
    metavar: str = "DOMAIN/ID"
    #: The name of a resource, for examples.
    example: str
    columns: Columns = field(default_factory=dict)
    #: The fields that clients can write. A file replaces those that it contains.
    writable: Sequence[str] = ("spec",)
    #: The kind in commands, if it is not the noun.
    word: str = ""
    #: Options of lists and watches, named like the fields of their requests.
    filters: Sequence[Decorator] = ()
    #: Options of `create` and `set`, named like the fields of the spec.
    spec_options: Sequence[Decorator] = ()
    #: Other fields of requests that read one resource.
    reading: Mapping[str, Any] = field(default_factory=dict)
    node_impact: NodeImpact | None = None
    #: Takes the written resource and the options. Returns a warning, or "".
    warning: Callable[[Any, Mapping[str, Any]], str] = lambda resource, given: ""
    #: Shows what a write would do to nodes. Takes the resource before and after it, and whether it is a dry run.
    preview: Callable[[Session, Any, Any, bool], None] | None = None

    def __post_init__(self) -> None:
        RESOURCES[self._forms[0]] = self

    @property
    def with_article(self) -> str:
        """The noun with its article."""
        return f"{'an' if self.noun[0] in 'aeiou' else 'a'} {self.noun}"

    @property
    def listed_by(self) -> str:
        """The command that shows the names."""
        return "get domains" if self.metavar == "DOMAIN" else f"get {self._forms[-1]}"

    @property
    def argument(self) -> Decorator:
        """The argument `name` of commands for one resource."""
        return options.name_argument(self.names, self.metavar, self.listed_by)

    @property
    def optional_argument(self) -> Decorator:
        """Like `argument`, for commands that also work without a name. The name is then empty."""
        return options.name_argument(self.names, self.metavar, self.listed_by, required=False)

    def request(self, method: str, **fields: Any) -> Any:
        """Returns the request of a method, such as "Get"."""
        return GetMessageClass(self.request_type(method))(**fields)

    def get_request(self, name: str, **fields: Any) -> Any:
        """Returns the request that reads the resource with this full name."""
        request = self.request("Get", name=name, **fields)
        fill(request, self.reading)
        return request

    @property
    def field(self) -> str:
        """The field of requests, replies and files that holds the resource, such as "binding"."""
        messages = self.message.DESCRIPTOR.file.message_types_by_name
        holder = (
            self.request_type("Update") or messages[f"Get{self.message.DESCRIPTOR.name}Response"]
        )
        return self._field(GetMessageClass(holder)())

    @property
    def json_parts(self) -> list[str]:
        """The writable fields, as they are named in JSON."""
        return [self.message.DESCRIPTOR.fields_by_name[part].json_name for part in self.writable]

    def declared_fields(self, resource: Any, also: Sequence[str] = ()) -> dict[str, Any]:
        """Returns the writable fields of a resource and `also` these, without what controllers compute."""
        declared = self.message()
        FieldMask(paths=[*also, *self.writable]).MergeMessage(resource, declared)
        return {
            part: value for part, value in whole_numbers(as_document(declared)).items() if value
        }

    def creation(self, resource: Any) -> Any:
        """Returns the request that creates a resource, which has its full name."""
        request = self.request("Create")
        *parent_ids, id = options.ids_in(self.names, resource.name, self.listed_by)
        setattr(request, f"{self.field}_id", id)
        if domain := "".join(parent_ids) or getattr(resource, "domain", ""):
            request.domain = domain
        for part in self.writable:
            if part == "spec" or resource.HasField(part):
                getattr(request, part).CopyFrom(getattr(resource, part))
        return request

    def resource_in(self, reply: Message) -> Any:
        """Returns the resource in a reply."""
        return getattr(reply, self._field(reply))

    def fetch(self, session: Session, name: str, **fields: Any) -> tuple[Any, Any]:
        """Returns the reply with the resource of this full name, and the resource. Raises `Refused`."""
        reply = session.connection.call(self.get_request(name, **fields))
        return reply, self.resource_in(reply)

    def update(
        self, session: Session, changed: Any, paths: Iterable[str], option_values: Mapping[str, Any]
    ) -> Any:
        """Writes some fields of a resource, which has its name and etag, and returns the reply.

        Raises `Refused`, and what `confirm` raises.
        """
        mask = FieldMask(paths=paths)
        request = self.request("Update", update_mask=mask, **{self.field: changed})

        def versions() -> tuple[Any, Any]:
            _, before = self.fetch(session, changed.name)
            after = self.message(name=before.name, spec=before.spec)
            mask.MergeMessage(
                changed, after, replace_message_field=True, replace_repeated_field=True
            )
            return before, after

        impact = self.node_impact
        # The path "spec" has no field after it, and replaces all of them.
        if impact and any([*path.split("."), ""][1] in ("", *impact.fields) for path in mask.paths):
            self.confirm_write(session, request, changed.name, versions, option_values)
        return send(session, request, option_values)

    def changed_nodes(self, before: Any, after: Any) -> Subtree | None:
        """Returns the nodes that a write can change, or None if it changes none.

        `before` is None for a creation, and `after` for a deletion.
        """
        method = "Create" if before is None else "Delete" if after is None else "Update"
        impact = self.node_impact
        if impact is None or method not in impact.methods:
            return None
        if method == "Update" and all(
            getattr(before.spec, f) == getattr(after.spec, f) for f in impact.fields
        ):
            return None
        filters = (impact.node_filter(each.spec) for each in (before, after) if each is not None)
        return Subtree(_domain_of((after or before).name), any_of(filters))

    def confirmation_options(self, method: str) -> list[Decorator]:
        """Returns --yes if a method, such as "Update", can change many nodes."""
        return [yes_option] if self.node_impact and method in self.node_impact.methods else []

    def confirm_write(
        self,
        session: Session,
        request: Any,
        name: str,
        versions: Callable[[], tuple[Any, Any]],
        option_values: Mapping[str, Any],
    ) -> None:
        """Previews a write and asks for confirmation. `versions` fetches the resource before and after the write."""
        if self.preview:
            with suppress(Refused):  # The write itself reports why it is rejected.
                self.preview(session, *versions(), option_values["validate_only"])

        def count_nodes() -> int | None:
            try:
                count = Subtree(_domain_of(name)).count(session)
                if count is not None and count <= MAX_NODES_WITHOUT_PROMPT:
                    return count
                changed = self.changed_nodes(*versions())
                return changed.count(session) if changed else 0
            except Refused:
                return None

        count = count_nodes()
        if (count is None or count > MAX_NODES_WITHOUT_PROMPT) and not (
            option_values["yes"] or option_values["validate_only"]
        ):
            dry_run(session, request)  # Nobody is asked about a write that would be refused.
            count = count_nodes() if count is None else count  # A failover may have passed.
        confirm(session, count, option_values)

    def present_write(
        self, session: Session, reply: Any, name: str, done: str, option_values: Mapping[str, Any]
    ) -> None:
        """Prints the outcome of a write. `done` is what happened to the resource, such as "created"."""
        present_write(session, reply, f"{self.noun} {options.short_name(name)} {done}")
        for _, value in reply.ListFields():
            if isinstance(value, self.message) and (warning := self.warning(value, option_values)):
                session.output.warn(warning)

    # Each method adds one command to a verb.

    def add_get(self, about: str = "", example: str = "--domain region-a") -> None:
        """Adds `get KIND [NAME]`. `about` is added to its help."""
        has_get = self.request_type("Get") is not None

        def run(session: Session, name: str = "", **given: Any) -> None:
            if name and not self.watches_one(given):
                reply, resource = self.fetch(session, name)
                present_rows(session, reply, self.columns, [resource])
                return
            empty_note = f"no {self.plural}"
            reply = listing.send_list(
                session, self.request("List"), given, self.columns, empty_note, name
            )
            inherited_from = getattr(reply, "inherited_from", ())
            if inherited_from and session.output.is_table:
                session.output.note(
                    f"{self.plural} of domains above can apply here too: see --domain {', '.join(inherited_from)}"
                )

        self.add_command(
            verbs.get,
            run,
            f"List {self.plural}{', or show one' if has_get else ''}. {about}".strip(),
            example,
            *([self.optional_argument] if has_get else []),
            options.scope_options,
            *self.filters,
            listing.options(type(self.request("List"))),
        )

    @staticmethod
    def watches_one(option_values: Mapping[str, Any], *allowed: str) -> bool:
        """For a `get` with a name: tells whether -w is given.

        Raises `BadInput` for the options that select among many, except for those `allowed`.
        """
        listing.reject_selector(option_values)
        options.refuse_others("a name", "name", "watch", *allowed)
        return bool(option_values.get("watch"))

    def add_describe(self, about: str = "") -> None:
        """Adds `describe KIND NAME`, which shows all fields. `about` is added to its help."""

        def run(session: Session, name: str) -> None:
            present_details(session, *self.fetch(session, name))

        help = f"Show all fields of {self.with_article}. {about}".strip()
        self.add_command(verbs.describe, run, help, self.example, self.argument)

    def add_create(self, example: str) -> None:
        """Adds `create KIND NAME`, from options, from a file, or from both."""

        def run(session: Session, **given: Any) -> None:
            resource = self.draft(session, given)
            request = self.creation(resource)
            if self.confirmation_options("Create"):
                self.confirm_write(session, request, resource.name, lambda: (None, resource), given)
            reply = send(session, request, given)
            self.present_write(session, reply, resource.name, "created", given)

        self.add_command(
            verbs.create,
            run,
            f"Create {self.with_article}. Its fields come from options or from a file. Options override the file.",
            f"{self.example} {example}",
            self.draft_options,
            *self.confirmation_options("Create"),
            options.write_options,
        )

    @property
    def draft_options(self) -> Decorator:
        """The parameters of a command that needs a whole resource: its name, a file, and the options of the spec."""
        return combined(self.optional_argument, self._file, *self.spec_options)

    def draft(self, session: Session, option_values: dict[str, Any]) -> Any:
        """Returns the resource that the `draft_options` describe, and removes its name and file from `option_values`.

        Raises `BadInput`.
        """
        name, file = option_values.pop("name"), option_values.pop("file")
        encrypt = _encryption(session, name, option_values)
        from_file = (
            read_resource(file, self.field, self.message, encrypt) if file else self.message()
        )
        if not name:
            name = options.full_name(
                self.names, f"{from_file.domain}/{from_file.id}", self.listed_by
            )
            encrypt = _encryption(session, name, option_values)
        resource = self.message(name=name, spec=from_file.spec)
        fill(resource.spec, option_values)
        if edits := ComponentEdits(option_values, encrypt):
            self._edit_components(session, resource, edits)
        return resource

    def _edit_components(self, session: Session, resource: Any, edits: ComponentEdits) -> None:
        """Applies the component options. An omitted name is looked up in the spec, or else on the selected nodes."""
        spec, impact = resource.spec, self.node_impact

        def find_components() -> set[str]:
            return set(spec.components) or fetch_reported_components(
                session,
                domain=_domain_of(resource.name),
                include_subtree=True,
                filter=impact.node_filter(spec) if impact else "",
            )

        edits.apply_to(spec, find_components)

    def add_set(self, example: str, about: str = "") -> None:
        """Adds `set KIND NAME`. `about` is added to its help."""

        def run(
            session: Session, name: str, file: str | None, etag: str | None, **given: Any
        ) -> None:
            changed = self.message(name=name)
            replaced: list[str] = []
            encrypt = _encryption(session, name, given)
            if file:
                from_file = read_resource(file, self.field, self.message, encrypt)
                if from_file.name not in ("", name):
                    raise BadInput(
                        f"{file} describes {from_file.name}, not {name}",
                        "name the resource that the file describes",
                    )
                replaced = [field for field in self.writable if from_file.HasField(field)]
                for field in replaced:
                    getattr(changed, field).CopyFrom(getattr(from_file, field))
                etag = etag or from_file.etag
            changed.etag = etag or ""
            edits = ComponentEdits(given, encrypt)

            def write() -> Any:
                if edits and not file:
                    _, current = self.fetch(session, name)
                    changed.spec.CopyFrom(current.spec)
                    changed.etag = etag or current.etag
                set_paths = fill(changed.spec, given)
                set_paths += unset(changed.spec, given["unset"], set_paths)
                if edits:
                    self._edit_components(session, changed, edits)
                    set_paths.append("components")
                if not set_paths and not file:
                    raise BadInput(
                        "no change is given", "name a field to change, or give a file with -f"
                    )
                return self.update(
                    session, changed, replaced or [f"spec.{path}" for path in set_paths], given
                )

            reply = write() if etag else repeat_if_changed(write)
            written = f": {', '.join(replaced).replace('_', ' ')}" if replaced else ""
            self.present_write(session, reply, name, f"changed{written}", given)

        self.add_command(
            verbs.set_,
            run,
            f"Change {self.with_article}. Options change only the fields that they name. A file replaces the whole"
            f" {' and the whole '.join(self.writable).replace('_', ' ')} that it contains.\n\n"
            "An etag in the file is used unless --etag is given. If somebody else has changed the resource meanwhile,"
            f" the exit code is 4.{about}",
            f"{self.example} {example}",
            self.argument,
            self._file,
            *self.spec_options,
            unset_option(self.message().spec, self.spec_options),
            *self.confirmation_options("Update"),
            options.change_options,
        )

    def add_delete(
        self, about: str, method: str = "Delete", more: Sequence[Decorator] = ()
    ) -> None:
        """Adds `delete KIND NAME`. `about` is added to its help, and `more` to its options."""
        self.add_action(verbs.delete, method, about, more=more)

    def add_action(
        self,
        group: Verbs,
        method: str,
        about: str,
        reason: Decorator = options.reason_option,
        more: Sequence[Decorator] = (),
    ) -> None:
        """Adds a command that calls a method, such as "Approve", with the name, the etag and perhaps a reason."""

        def run(session: Session, name: str, **given: Any) -> None:
            request = self.request(method, name=name)
            if self.confirmation_options(method):
                self.confirm_write(
                    session, request, name, lambda: (self.fetch(session, name)[1], None), given
                )
            reply = send(session, request, given)
            self.present_write(session, reply, name, f"{method.lower().removesuffix('e')}ed", given)

        has_reason = "reason" in self.request_type(method).fields_by_name
        self.add_command(
            group,
            run,
            f"{method} {self.with_article}. {about}",
            f"{self.example} --reason 'ticket 4711'" if has_reason else self.example,
            self.argument,
            *([reason] if has_reason else []),
            *more,
            *self.confirmation_options(method),
            options.change_options,
            name="" if group in verbs.ALL else method.lower(),
        )

    def add_command(
        self,
        group: Verbs,
        run: Callable[..., None],
        help: str,
        example: str,
        *parameters: Decorator,
        name: str = "",
    ) -> None:
        """Adds a command to a group. Without a `name`, it is named after the kind."""
        name = name or self._forms[-1 if group is verbs.get and self.columns else 0]
        help = f"{help}\n\n\b\nsouverixctl {group.name} {name} {example}"
        group.command(name, help=help)(combined(*parameters)(run))

    @property
    def _forms(self) -> list[str]:
        return KINDS[self.word or self.noun.replace(" ", "-")]

    @property
    def _file(self) -> Decorator:
        return options.file_option(f"The whole spec, or a whole {self.noun}")

    def request_type(self, method: str) -> Any:
        """Returns the descriptor of a method's request, or None if the API lacks the method."""
        descriptor = self.message.DESCRIPTOR
        noun = descriptor.name
        if method == "List":
            noun = f"{noun[:-1]}ies" if noun[-1] == "y" and noun[-2] != "e" else f"{noun}s"
        return descriptor.file.message_types_by_name.get(f"{method}{noun}Request")

    def _field(self, message: Message) -> str:
        """Returns the name of the field that holds resources of this kind."""
        fields = message.DESCRIPTOR.fields
        return next(f.name for f in fields if f.message_type == self.message.DESCRIPTOR)


def _domain_of(name: str) -> str:
    """Returns the domain in the full name of a resource."""
    return name.split("/")[1]


def _encryption(session: Session, name: str, option_values: Mapping[str, Any]) -> Encrypt:
    """Returns what encrypts secrets for the domain of the resource with this name, if it can have any."""
    if not name or "key_holder" not in option_values:
        return reject_secret
    from souverix.cli.encryption import (
        domain_encryptor,  # Not at the top: most commands need no cryptography.
    )

    return domain_encryptor(session, name.split("/")[1], option_values["key_holder"])
