"""The values of commands and their deliveries, which accumulate for as long as a fleet exists.

A cold node keeps its name in memory, but a stored command keeps nothing. The indexes of commands are therefore stored
too. Values and indexes are rows of one sorted table, whose key is a *group* and a name. For example, a command to the
node n1 in the domain zone has these rows:

    group                   name             value
    commands zone           commands/c7      the command and its cancellation
    deliveries zone         commands/c7/n1   the delivery
    domains                 zone
    domains commands/c7     zone
    failures zone           HOUR/commands/c7 (exists if a delivery became unsuccessful in that hour)
    finished zone STATE     POSITION         (exists for each of the command's `results` once it is no longer open)
    issued zone             POSITION         (see `CommandTable.iter_newest`)
    open zone               POSITION         (exists while a target in any domain is unfinished or unknown)
    results commands/c7     STATE            (exists if a delivery has ever had this final state)
    targeted zone n1        POSITION
    unfinished zone         commands/c7      the command's balance (see `command_progress`)
    unsuccessful zone c7    n1               (exists if the delivery has ever had an unsuccessful state)
    written zone ORIGIN     SEQ/commands/c7  (exists for the command's event and for its cancellation)

Only `open` rows and balances that reach zero are deleted. A changed row stays in memory until the store has saved it,
or permanently without a store.
"""

import heapq
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby, islice
from typing import Final, NamedTuple, Protocol

from federation.events.aspects import COMMAND, COMMAND_CANCEL
from federation.events.identifiers import Aspect, Origin
from federation.events.merge import Siblings
from federation.state.command_progress import (
    FINISHED_STATES,
    UNSUCCESSFUL_STATES,
    collect_states,
    collect_targets,
    get_latest_update_ms,
    has_all_targets,
    hash_nodes,
    is_finished,
)

#: The prefix of the subjects of commands ("commands/{id}") and deliveries ("commands/{id}/{node}").
COMMAND_PREFIX: Final = "commands/"

#: Size of the cache of saved rows. It holds the deliveries of about five commands with 10,000 targets each.
MAX_CACHED_BYTES = 64 * 1024 * 1024

#: Number of groups for which the result of a store read is kept. A command in progress needs two.
MAX_CACHED_GROUPS = 256

#: Approximate memory usage of a decoded write, in addition to its event.
WRITE_OVERHEAD_BYTES: Final = 1024

_MAX_TIMESTAMP: Final = 2**64 - 1
_HOUR_MS: Final = 3_600_000

_Values = dict[Aspect, Siblings]

#: See `format_row_key`.
RowKey = str

#: A row's name and its balance, if it has one.
ListedRow = tuple[str, int | None]


class CommandRows(NamedTuple):
    """The rows that have changed since the last checkpoint."""

    #: Values by group and name.
    values: Mapping[str, Mapping[str, _Values]]
    #: Zero deletes a row, whether or not that row has a balance.
    balances: Mapping[RowKey, int]


class Gap(NamedTuple):
    """The keys between two adjacent stored rows. A bound is None at either end of the table."""

    after: RowKey | None
    before: RowKey | None

    def covers(self, key: RowKey) -> bool:
        """Returns whether `key` lies strictly between the two rows."""
        after, before = self
        return (after is None or after < key) and (before is None or key < before)


class SavedCommands(Protocol):
    """The store of the rows that `CommandTable.take_unsaved` has returned."""

    def load_command(self, key: RowKey) -> _Values | Gap:
        """Returns a row's value, or the gap around `key` if there is no such row."""

    def scan_commands(self, group: str, start: str) -> Iterator[ListedRow]:
        """Yields a group's rows in name order, from `start` on. Rows that are saved during the scan may be omitted."""


class CommandTable:
    """The part of the `SubjectTable` that holds commands and deliveries. Reads can raise the store's errors."""

    def __init__(self) -> None:
        self._store: SavedCommands | None = None
        self._unsaved: dict[str, dict[str, _Values]] = {}
        self._saving: dict[str, dict[str, _Values]] = {}
        #: The names of deleted index rows that the store may still have, by group.
        self._unsaved_removals: dict[str, set[str]] = {}
        self._saving_removals: dict[str, set[str]] = {}
        #: The values that each (domain, subject) had before the current commit changed it.
        self._unindexed: dict[tuple[str, str], _Values] = {}
        #: The balances of unfinished commands, by domain and subject. A domain is loaded on first use.
        self._balances: dict[str, dict[str, int]] = {}
        self._unsaved_balances: dict[RowKey, int] = {}
        #: Saved values, least recently used first.
        self._cache: OrderedDict[RowKey, _Values] = OrderedDict()
        self._cached_bytes = 0
        #: The result of the last miss in each group. All deliveries of a new command lie in one gap, so they need only
        #: one read. Like `_saved_names`, it is valid until the next save.
        self._gaps: dict[str, Gap] = {}
        #: The saved names in the groups that `_list_names` has read.
        self._saved_names: dict[str, tuple[str, ...]] = {}

    def attach(self, store: SavedCommands) -> None:
        """Sets the store that holds the saved rows."""
        self._store = store

    def get_aspects(self, domain: str, subject: str) -> _Values:
        """Returns the values of a command or delivery, which are empty if it is unknown. Do not modify the result."""
        group = _get_group(domain, subject)
        if (aspects := self._unsaved.get(group, {}).get(subject)) is not None:
            return aspects
        if (aspects := self._saving.get(group, {}).get(subject)) is not None:
            return aspects
        return self._load(group, subject)

    def mutable_aspects(self, domain: str, subject: str) -> _Values:
        """Returns the values of a command or delivery, which the caller may modify until the next `update_indexes`."""
        rows = self._unsaved.setdefault(_get_group(domain, subject), {})
        if subject not in rows:
            rows[subject] = dict(self.get_aspects(domain, subject))
            if not rows[subject]:
                self._add_name("domains", domain)
                if not _is_delivery(subject):
                    self._add_name(f"domains {subject}", domain)
        self._unindexed.setdefault((domain, subject), dict(rows[subject]))
        return rows[subject]

    def update_indexes(self) -> None:
        """Updates the indexes that depend on values. Call it at the end of each commit."""
        to_recheck = set[str]()
        while self._unindexed:
            (domain, subject), before = self._unindexed.popitem()
            after = self.get_aspects(domain, subject)
            if _is_delivery(subject):
                command = _get_command_subject(subject)
                was_unfinished = command in self._load_balances(domain)
                self._index_delivery(domain, subject, before, after)
                stays_open = was_unfinished and command in self._load_balances(domain)
                if not stays_open and not self._is_unfinished_elsewhere(command, domain):
                    to_recheck.add(command)
            else:
                self._index_command(domain, subject, before, after)
                to_recheck.add(subject)
        for command in to_recheck:
            self._index_progress(command)

    def _index_command(self, domain: str, subject: str, before: _Values, after: _Values) -> None:
        if before.get(COMMAND) != after.get(COMMAND):
            for position in _list_positions(subject, before):
                self._remove_name(f"open {domain}", position)
            for write in after.get(COMMAND, ()):
                position = _format_position(subject, write.hlc)
                self._add_name(f"issued {domain}", position)
                for node in write.unchecked_body().nodes:
                    self._add_name(f"targeted {domain} {node}", position)
        for write in (*after.get(COMMAND, ()), *after.get(COMMAND_CANCEL, ())):
            group = _get_written_group(domain, write.origin)
            self._add_name(group, _format_numbered(write.sequence, subject))
        if nodes := collect_targets(before) ^ collect_targets(after):
            self._toggle_nodes(domain, subject, nodes)

    def _index_delivery(self, domain: str, subject: str, before: _Values, after: _Values) -> None:
        _, command_id, node = subject.split("/", 2)
        command, states = COMMAND_PREFIX + command_id, collect_states(after)
        for state in states & FINISHED_STATES:
            self._add_name(f"results {command}", str(state))
        if not UNSUCCESSFUL_STATES.isdisjoint(states):
            hour = get_latest_update_ms(after) // _HOUR_MS
            self._add_name(f"failures {domain}", _format_numbered(hour, command))
            self._add_name(f"unsuccessful {domain} {command_id}", node)
        if is_finished(collect_states(before)) != is_finished(states):
            self._toggle_nodes(domain, command, {node})

    def _index_progress(self, subject: str) -> None:
        records = {domain: self.get_aspects(domain, subject) for domain in self.find_domains(subject)}
        is_unfinished = any(subject in self._load_balances(domain) for domain in records)
        is_open = is_unfinished or not has_all_targets(records.values())
        results = [] if is_open else self._list_names(f"results {subject}")
        for domain, record in records.items():
            group = f"open {domain}"
            for position in _list_positions(subject, record):
                if is_open:
                    self._unsaved_removals.get(group, set()).discard(position)
                    self._add_name(group, position)
                else:
                    self._remove_name(group, position)
                for state in results:
                    self._add_name(f"finished {domain} {state}", position)

    def _is_unfinished_elsewhere(self, subject: str, ignored_domain: str) -> bool:
        return any(
            domain != ignored_domain and subject in self._load_balances(domain)
            for domain in self._list_names(f"domains {subject}")
        )

    def _remove_name(self, group: str, name: str) -> None:
        self._unsaved.get(group, {}).pop(name, None)
        self._unsaved_removals.setdefault(group, set()).add(name)

    def _add_name(self, group: str, name: str) -> None:
        self._unsaved.setdefault(group, {})[name] = {}

    def _toggle_nodes(self, domain: str, subject: str, nodes: set[str]) -> None:
        balances = self._load_balances(domain)
        if balance := balances.pop(subject, 0) ^ hash_nodes(nodes):
            balances[subject] = balance
        self._unsaved_balances[format_row_key(f"unfinished {domain}", subject)] = balance

    def _load_balances(self, domain: str) -> dict[str, int]:
        if domain not in self._balances:
            rows = self._scan_saved(f"unfinished {domain}")
            self._balances[domain] = {subject: balance for subject, balance in rows if balance}
        return self._balances[domain]

    # Indexes. Rows are read in name order, and the iterators stay valid across commits.

    def list_domains(self) -> list[str]:
        """Returns the domains that have commands or deliveries."""
        return list(self._iter_names("domains"))

    def find_domains(self, subject: str) -> tuple[str, ...]:
        """Returns the domains that have a command. For a delivery, only its command's domains are considered."""
        if not _is_delivery(subject):
            return tuple(self._list_names(f"domains {subject}"))
        domains = self.find_domains(_get_command_subject(subject))
        return tuple(domain for domain in domains if self.get_aspects(domain, subject))

    def iter_commands(self, domain: str) -> Iterator[str]:
        """Yields the subjects of a domain's commands."""
        return self._iter_names(f"commands {domain}")

    def iter_deliveries(self, domain: str) -> Iterator[str]:
        """Yields the subjects of a domain's deliveries."""
        return self._iter_names(f"deliveries {domain}")

    def list_unfinished(self, domain: str) -> list[str]:
        """Returns the subjects of a domain's commands that may have an unfinished delivery, or have yet to arrive."""
        return sorted(self._load_balances(domain))

    def list_unfinished_for(self, domain: str, node: str) -> list[str]:
        """Like `list_unfinished`, but may omit the commands that do not target `node`.

        The cost is that of the shorter list: the node's commands of all time, or the domain's unfinished commands.
        """
        if not (balances := self._load_balances(domain)):
            return []
        positions = list(islice(self._iter_names(f"targeted {domain} {node}"), len(balances) + 1))
        if len(positions) > len(balances):
            return sorted(balances)
        return sorted(balances.keys() & {COMMAND_PREFIX + position.partition("/")[2] for position in positions})

    def iter_unsuccessful(self, domain: str, since_ms: int) -> Iterator[str]:
        """Yields the subjects of a domain's deliveries that have ever had one of `UNSUCCESSFUL_STATES`.

        Skips the commands whose last failure precedes the hour that contains `since_ms`.
        """
        for command in self._iter_numbered(f"failures {domain}", max(0, since_ms) // _HOUR_MS):
            group = f"unsuccessful {domain} {command.removeprefix(COMMAND_PREFIX)}"
            yield from (f"{command}/{node}" for node in self._iter_names(group))

    def iter_written_after(self, domain: str, origin: Origin, sequence: int) -> Iterator[str]:
        """Yields the subjects of the commands that a control stream issued or cancelled after `sequence`."""
        return self._iter_numbered(_get_written_group(domain, origin), sequence + 1)

    def iter_subjects(self, domain: str) -> Iterator[str]:
        """Yields the subjects of a domain's commands, and then those of its deliveries."""
        yield from self.iter_commands(domain)
        yield from self.iter_deliveries(domain)

    def iter_newest(self, in_scope: Callable[[str], bool], after: str = "", node: str = "") -> Iterator[str]:
        """Yields the position of each command in the selected domains, newest first, starting behind `after`.

        A position is "{inverted timestamp}/{command ID}". A command has a record in each of its domains, and is listed
        at the position of the newest one. If `node` is set, only the records that target this node count.
        """
        index = ("targeted", node) if node else ("issued",)
        return self._iter_positions([index], in_scope, after, node)

    def iter_by_state(self, in_scope: Callable[[str], bool], states: Iterable[int], after: str = "") -> Iterator[str]:
        """Like `iter_newest`, but skips the finished commands that have never had a delivery in one of `states`."""
        finished = [("finished", str(state)) for state in FINISHED_STATES.intersection(states)]
        return self._iter_positions([("open",), *finished], in_scope, after)

    def _iter_positions(
        self, indexes: Iterable[tuple[str, ...]], in_scope: Callable[[str], bool], after: str, node: str = ""
    ) -> Iterator[str]:
        """Merges the positions in `indexes`, which are the words of group names without the domain."""
        # `after` comes from a client, so only its leading digits reach the store.
        start, seen = re.split("[^0-9]", after)[0], set[str]()
        domains = set(filter(in_scope, self.list_domains()))
        scans = [
            self._iter_names(" ".join((kind, domain, *qualifiers)), start)
            for kind, *qualifiers in indexes
            for domain in domains
        ]
        for position in heapq.merge(*scans):
            subject = COMMAND_PREFIX + position.partition("/")[2]
            if subject in seen:
                continue
            current = [
                position
                for domain in domains.intersection(self.find_domains(subject))
                for position in _list_positions(subject, self.get_aspects(domain, subject), node)
            ]
            if position in current:  # Otherwise, the record has been superseded.
                seen.add(subject)
                if min(current) > after:
                    yield position

    def _iter_numbered(self, group: str, first_number: int) -> Iterator[str]:
        """Yields the distinct names in a group of `_format_numbered` rows, from `first_number` on."""
        seen = set[str]()
        for row in self._iter_names(group, _format_numbered(first_number)):
            if (name := row.partition("/")[2]) not in seen:
                seen.add(name)
                yield name

    def _iter_names(self, group: str, start: str = "") -> Iterator[str]:
        unsaved = self._unsaved.get(group, {})
        changed = {*self._saving.get(group, {}), *unsaved}
        removed = {*self._saving_removals.get(group, ()), *self._unsaved_removals.get(group, ())}.difference(unsaved)
        names = heapq.merge(
            sorted(name for name in changed if name >= start), (name for name, _ in self._scan_saved(group, start))
        )
        return (name for name, _ in groupby(names) if name not in removed)

    def _list_names(self, group: str) -> list[str]:
        """Like `_iter_names`, but cached. The group must be small, and its rows must never be removed."""
        if group not in self._saved_names:
            _add_bounded(self._saved_names, group, tuple(name for name, _ in self._scan_saved(group)))
        return sorted({*self._saved_names[group], *self._saving.get(group, ()), *self._unsaved.get(group, ())})

    def _scan_saved(self, group: str, start: str = "") -> Iterator[ListedRow]:
        return self._store.scan_commands(group, start) if self._store is not None else iter(())

    # Persistence.

    def take_unsaved(self) -> CommandRows:
        """Returns the changed rows, which any thread may read. Save them and call `mark_saved` before the next call."""
        self._saving, self._unsaved = self._unsaved, {}
        self._saving_removals, self._unsaved_removals = self._unsaved_removals, {}
        balances, self._unsaved_balances = self._unsaved_balances, {}
        for group, names in self._saving_removals.items():
            balances.update((format_row_key(group, name), 0) for name in names)
        return CommandRows(self._saving, balances)

    def mark_saved(self) -> None:
        """Lets the rows returned by `take_unsaved` be evicted, because the store has saved them."""
        for group, rows in self._saving.items():
            for name, aspects in rows.items():
                if aspects:
                    self._add_to_cache(format_row_key(group, name), aspects)
        self._saving, self._saving_removals, self._gaps, self._saved_names = {}, {}, {}, {}

    def _load(self, group: str, name: str) -> _Values:
        key = format_row_key(group, name)
        if key in self._cache:
            self._cache.move_to_end(key)
            return self._cache[key]
        if self._store is None or (group in self._gaps and self._gaps[group].covers(key)):
            return {}
        loaded = self._store.load_command(key)
        if isinstance(loaded, Gap):
            _add_bounded(self._gaps, group, loaded)
            return {}
        self._add_to_cache(key, loaded)
        return loaded

    def _add_to_cache(self, key: RowKey, aspects: _Values) -> None:
        self._cached_bytes += _estimate_bytes(aspects) - _estimate_bytes(self._cache.pop(key, {}))
        self._cache[key] = aspects
        while self._cached_bytes > MAX_CACHED_BYTES:
            self._cached_bytes -= _estimate_bytes(self._cache.popitem(last=False)[1])


def format_row_key(group: str, name: str = "") -> RowKey:
    """Returns a row's key. The length prefix keeps groups apart, whichever names a peer chooses."""
    return f"{len(group)} {group} {name}"


def _add_bounded[T](cache: dict[str, T], group: str, value: T) -> None:
    """Caches a fact about a group, and evicts the oldest entry beyond `MAX_CACHED_GROUPS`."""
    cache[group] = value
    if len(cache) > MAX_CACHED_GROUPS:
        del cache[next(iter(cache))]


def _format_numbered(number: int, name: str = "") -> str:
    """Returns a row name that sorts by an unsigned 64-bit number."""
    return f"{number:020d}/{name}"


def _format_position(subject: str, hlc: int) -> str:
    return _format_numbered(_MAX_TIMESTAMP - hlc, subject.removeprefix(COMMAND_PREFIX))


def _list_positions(subject: str, aspects: _Values, node: str = "") -> list[str]:
    return [
        _format_position(subject, write.hlc)
        for write in aspects.get(COMMAND, ())
        if not node or node in write.unchecked_body().nodes
    ]


def _get_command_subject(delivery: str) -> str:
    return "/".join(delivery.split("/")[:2])


def _is_delivery(subject: str) -> bool:
    return subject.count("/") > 1


def _get_group(domain: str, subject: str) -> str:
    return f"deliveries {domain}" if _is_delivery(subject) else f"commands {domain}"


def _get_written_group(domain: str, origin: Origin) -> str:
    return f"written {domain} {origin.controller} {origin.incarnation}"


def _estimate_bytes(aspects: _Values) -> int:
    return sum(WRITE_OVERHEAD_BYTES + len(write.raw) for siblings in aspects.values() for write in siblings)
