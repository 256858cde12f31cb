"""Gives the kinds of resources their verbs: list, get, describe, watch, create, set and delete.

A kind is declared by its message, the columns of its table and its options. docs/develop/add-a-resource.md shows how to
add one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import click
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from souverix.cli import listing, options, verbs
from souverix.cli.documents import read_resource
from souverix.cli.errors import BadInput
from souverix.cli.listing import send_list, send_watch
from souverix.cli.requests import changes_parts, copy_parts, fill_spec, repeat_if_changed, send
from souverix.cli.results import Columns, present_details, present_rows, present_write
from souverix.cli.session import Session, Verbs
from souverix.settings.options import Decorator, combined


@dataclass(frozen=True, kw_only=True)
class Resource:
    """One kind of resource."""

    message: type[Any]
    #: What people call one, such as "policy", and several.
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
    #: The verb that lists the resources. Default: get.
    listed_by: str = ""
    #: Options of lists and watches, named like the fields of their requests.
    filters: Sequence[Decorator] = ()
    #: Options of `create` and `set`, named like the fields of the spec.
    spec_options: Sequence[Decorator] = ()
    #: Other fields of requests that read one resource.
    reading: Mapping[str, Any] = field(default_factory=dict)

    @property
    def argument(self) -> Decorator:
        """The argument `name` of verbs for one resource."""
        return options.name_argument(self.names, self.metavar, self.listed_by)

    def request(self, method: str, **fields: Any) -> Any:
        """Returns the request of a method, such as "Get"."""
        descriptor = self.message.DESCRIPTOR
        noun = descriptor.name
        if method in ("List", "Watch"):
            noun = f"{noun[:-1]}ies" if noun.endswith("y") else f"{noun}s"
        types = descriptor.file.message_types_by_name
        return GetMessageClass(types[f"{method}{noun}Request"])(**fields)

    @property
    def field(self) -> str:
        """The field of requests, replies and files that holds the resource, such as "binding"."""
        return self._field(self.request("Update"))

    def creation(self, resource: Any) -> Any:
        """Returns the request that creates a resource, which has its full name."""
        request = self.request("Create")
        *above, id = options.ids_in(self.names, resource.name, self.listed_by)
        setattr(request, f"{self.field}_id", id)
        if domain := "".join(above) or getattr(resource, "domain", ""):
            request.domain = domain
        for part in self.writable:
            if part == "spec" or resource.HasField(part):
                getattr(request, part).CopyFrom(getattr(resource, part))
        return request

    def fetch(self, session: Session, name: str, **fields: Any) -> tuple[Any, Any]:
        """Returns the reply with the resource of this full name, and the resource. Raises Refused."""
        reply = send(session, self.request("Get", name=name, **fields), self.reading)
        return reply, getattr(reply, self._field(reply))

    # Each method adds one verb to a group.

    def add_standard_verbs(self, change: str, after_deletion: str) -> None:
        """Adds the resource to `get`, `describe`, `watch`, `set` and `delete`. `change` is an example for `set`."""
        self.add_list(verbs.get, self.plural)
        self.add_get(verbs.get, self.noun)
        self.add_describe(verbs.describe, self.noun)
        self.add_watch(verbs.watch, self.plural)
        self.add_set(verbs.set_, self.noun, change)
        self.add_change(verbs.delete, self.noun, "Delete", after_deletion)

    def add_list(self, group: Verbs, name: str, about: str = "") -> None:
        """Adds the verb that lists resources. `about` is added to its help."""

        def run(session: Session, **given: Any) -> None:
            none = f"no {self.plural}"
            reply = send_list(session, self.request("List"), given, self.columns, none)
            above = getattr(reply, "inherited_from", ())
            if above and session.output.is_table:
                session.output.note(
                    f"{self.plural} of domains above can apply here too: see --domain {', '.join(above)}"
                )

        help = (
            f"List {self.plural}. Without --domain, it covers all domains that you may see. {about}"
        )
        shown = (options.scope_options, *self.filters, listing.options(type(self.request("List"))))
        self._add(group, name, run, help, "--domain region-a --subtree", *shown)

    def add_get(self, group: Verbs, name: str) -> None:
        """Adds the verb that shows one resource in a line."""

        def run(session: Session, name: str) -> None:
            reply, found = self.fetch(session, name)
            present_rows(session, reply, self.columns, [found])

        help = f"Show one {self.noun}. It is shown in a line, or in full with -o json or -o yaml."
        self._add(group, name, run, help, f"{self.example} -o yaml", self.argument)

    def add_describe(self, group: Verbs, name: str) -> None:
        """Adds the verb that shows all fields of a resource."""

        def run(session: Session, name: str) -> None:
            present_details(session, *self.fetch(session, name))

        help = f"Show everything known about one {self.noun}."
        self._add(group, name, run, help, self.example, self.argument)

    def add_watch(self, group: Verbs, name: str) -> None:
        """Adds the verb that follows the changes of resources."""

        def run(session: Session, **given: Any) -> None:
            send_watch(session, self.request("Watch"), given, self.columns)

        help = (
            f"Show {self.plural}, then every change. It runs until interrupted. Without --domain, it covers all"
            " domains."
        )
        shown = (options.scope_options, *self.filters)
        self._add(group, name, run, help, "--domain region-a --subtree", *shown)

    def add_create(self, group: Verbs, name: str, example: str) -> None:
        """Adds the verb that creates a resource from flags, from a file, or from both."""

        def run(session: Session, **given: Any) -> None:
            request = self.draft(given)
            reply = send(session, request, given)
            id = getattr(request, f"{self.noun.replace(' ', '_')}_id")
            present_write(session, reply, f"{self.noun} {request.domain}/{id} created")

        self._add(
            group,
            name,
            run,
            f"Create {self._one}. Its fields come from flags or from a file. Flags override the fields of the file.",
            f"{self.example} {example}",
            self.draft_options,
            options.write_options,
        )

    @property
    def draft_options(self) -> Decorator:
        """What a verb takes that needs a whole resource: its name, a file, and the options of the spec."""
        name = click.argument("name", metavar=f"[{self.metavar}]", default="")
        return combined(name, self._file, *self.spec_options)

    def draft(self, given: dict[str, Any]) -> Any:
        """Returns the request that creates what the `draft_options` describe. Removes them from `given`."""
        request = self.request("Create")
        noun = self.noun.replace(" ", "_")
        name, file = given.pop("name"), given.pop("file")
        held = read_resource(file, noun, self.message) if file else self.message()
        name = name or f"{held.domain}/{held.id}"
        request.domain, id = options.ids_in(self.names, name, self.listed_by)
        setattr(request, f"{noun}_id", id)
        request.spec.CopyFrom(held.spec)
        fill_spec(request.spec, given)
        return request

    def add_set(self, group: Verbs, name: str, example: str, about: str = "") -> None:
        """Adds the verb that changes a resource. `about` is added to its help."""

        def run(
            session: Session, name: str, file: str | None, etag: str | None, **given: Any
        ) -> None:
            request = self.request("Update")
            noun = self._field(request)
            changed = getattr(request, noun)
            changed.name = name
            replaced: list[str] = []
            if file:
                held = read_resource(file, noun, self.message)
                if held.name not in ("", name):
                    raise BadInput(
                        f"{file} describes {held.name}, not {name}",
                        "name the resource that the file describes",
                    )
                replaced = [field for field in self.writable if held.HasField(field)]
                for field in replaced:
                    getattr(changed, field).CopyFrom(getattr(held, field))
                etag = etag or held.etag
            changed.etag = etag or ""

            def write() -> Any:
                if changes_parts(given) and not file:
                    _, present = self.fetch(session, name)
                    copy_parts(present.spec, changed.spec)
                    changed.etag = etag or present.etag
                named = fill_spec(changed.spec, given)
                if not named and not file:
                    raise BadInput(
                        "no change is given", "name a field to change, or give a file with -f"
                    )
                request.update_mask.paths[:] = replaced or [f"spec.{path}" for path in named]
                return send(session, request, given)

            reply = write() if etag else repeat_if_changed(write)
            written = f": {', '.join(replaced).replace('_', ' ')}" if replaced else ""
            done = f"{self.noun} {options.short_name(name)} changed{written}"
            present_write(session, reply, done)

        self._add(
            group,
            name,
            run,
            f"Change {self._one}. Flags change only the fields that they name. A file replaces the whole"
            f" {' and the whole '.join(self.writable).replace('_', ' ')} that it contains.\n\n"
            "An etag in the file is used unless --etag is given. If somebody else has changed the resource meanwhile,"
            f" the exit code is 4.{about}",
            f"{self.example} {example}",
            self.argument,
            self._file,
            *self.spec_options,
            options.change_options,
        )

    def add_change(
        self,
        group: Verbs,
        name: str,
        method: str,
        about: str,
        reason: Decorator = options.reason_option,
    ) -> None:
        """Adds a verb that calls a method, such as "Delete", with the name, the etag and perhaps a reason."""

        def run(session: Session, **given: Any) -> None:
            reply = send(session, self.request(method), given)
            done = f"{method.lower().removesuffix('e')}ed"
            present_write(session, reply, f"{self.noun} {options.short_name(given['name'])} {done}")

        has_reason = "reason" in self.request(method).DESCRIPTOR.fields_by_name
        self._add(
            group,
            name,
            run,
            f"{method} {self._one}. {about}",
            f"{self.example} --reason 'ticket 4711'" if has_reason else self.example,
            self.argument,
            *([reason] if has_reason else []),
            options.change_options,
        )

    @property
    def _one(self) -> str:
        return f"{'an' if self.noun[0] in 'aeiou' else 'a'} {self.noun}"

    @property
    def _file(self) -> Decorator:
        return options.file_option(f"The whole spec, or a whole {self.noun}")

    def _add(
        self,
        group: Verbs,
        name: str,
        run: Callable[..., None],
        help: str,
        example: str,
        *parameters: Decorator,
    ) -> None:
        """Adds a verb to a group."""
        own = self.listed_by.rpartition(" ")[0]
        path = own if own.endswith(str(group.name)) else group.name
        help = f"{help}\n\n\b\nsouverixctl {path} {name} {example}"
        group.command(name, help=help)(combined(*parameters)(run))

    def _field(self, message: Message) -> str:
        """Returns the name of the field that holds resources of this kind."""
        fields = message.DESCRIPTOR.fields
        return next(f.name for f in fields if f.message_type == self.message.DESCRIPTOR)
