"""The kinds of files, etcd keys and metadata records that a federation stores, each with a pattern for its name.

The full archives lack these kinds:

- Files and keys that exist only while a process runs, or that the next start discards or repeats: SQLite's `-wal` and
  `-shm`, `payloads/arriving/`, `advisories.*.part`, `moving/`, `*.running`, an enrollment's pending key,
  `store.sqlite.replay` and `.damaged`, etcd's `leadership`, `alive/` and `incoming`, and the record `leadership-probe`,
  which is never read.
- Copies of a recorded kind in a place that the user chooses: scheduled backups, and `history.copies`.
- The updater's generations, signer pins, release counters, TPM-sealed files and the telemetry buffer, which
  `tests/process/released_files/` covers.
"""

import re
from collections.abc import Collection, Mapping

from tests.fleet.released_data.full.archive import NOTES

_HOST = r"[\w-]+"
#: A controller's data directory, or an agent's or relay's state directory.
_DATA = rf"{_HOST}/data/{_HOST}"
_HEX = "[0-9a-f]+"
_ETCD_DATA = rf"member/(snap/db|snap/{_HEX}-{_HEX}\.snap|wal/{_HEX}-{_HEX}\.wal|wal/\d\.tmp)"

FILES = {
    # Installations.
    "settings": rf"{_HOST}/{_HOST}\.toml",
    "genesis record": rf"{_HOST}/{_HOST}-genesis\.bin",
    "format version": rf"{_DATA}/format",
    "offline root key": rf"({_HOST}/)?offline/(root-key(-2)?\.pem|passphrase)",
    "offline root CA": rf"({_HOST}/)?offline/(ca|ca-key|roots)\.pem",
    "offline genesis record": rf"({_HOST}/)?offline/last-genesis\.bin",
    "offline backup key": rf"({_HOST}/)?offline/backup-key\.txt",
    "root key chain": r"offline/root-chain\.bin",
    "first user's token": rf"{_DATA}/first-token\.bin",
    "digest of the join token": rf"{_DATA}/join-token\.sha256",
    "keys of an unfinished join": rf"{_DATA}/unfinished/.+\.pem",
    # A controller's log.
    "SQLite log": rf"{_DATA}/log\.sqlite",
    "acknowledged head": rf"{_DATA}/log\.sqlite-head",
    "last seen head": rf"{_DATA}/last_seen_head\.json",
    "incarnation": rf"{_DATA}/incarnation\.json",
    "marker of a moved log": rf"{_DATA}/log-moved\.json",
    "moved SQLite log": rf"{_DATA}/log\.sqlite\.moved(-head)?",
    "managed etcd": rf"{_DATA}/etcd/data/{_ETCD_DATA}",
    "managed etcd cluster member": rf"{_DATA}/member/data/{_ETCD_DATA}",
    "managed etcd cluster membership": rf"{_DATA}/member/membership\.json",
    "managed etcd certificates": rf"{_DATA}/(etcd|member)/tls/(ca|cert|key)\.pem",
    "managed etcd output": rf"{_DATA}/(etcd|member)/etcd\.log",
    "external etcd": rf"external-etcd/{_ETCD_DATA}",
    "archive segment": rf"{_DATA}/archive/{_HEX}-{_HEX}-{_HEX}\.segment",
    "pruned segment": rf"{_DATA}/archive/{_HEX}-{_HEX}-{_HEX}-\d+\.segment",
    "pruning progress": rf"{_DATA}/archive/{_HEX}\.progress",
    # A controller's other state.
    "controller certificate": rf"{_DATA}/keys/(identity|roots)\.pem",
    "shared keys": rf"{_DATA}/keys/shared\.json",
    "position in the tree": rf"{_DATA}/position\.json",
    "list of moves": rf"{_DATA}/moved\.json",
    "data from before a move": rf"{_DATA}/former/.+",
    "grant of a forgotten child": rf"{_DATA}/grants/{_HOST}",
    "bundle ledger": rf"{_DATA}/bundles/ledger",
    "children's usage": rf"{_DATA}/child-limits\.json",
    "time of the last observation": rf"{_DATA}/nodes-observed",
    "lag history": rf"{_DATA}/lag/{_HOST}",
    "node count history": rf"{_DATA}/node-counts/{_HOST}",
    "OIDC provider's keys": rf"{_DATA}/oidc-keys-{_HEX}\.json",
    "unaudited user certificate": rf"{_DATA}/issued-user-{_HEX}\.pem",
    "advisory feeds": rf"{_DATA}/advisories\.sqlite",
    "vulnerability items": rf"{_DATA}/vulnerability-items\.sqlite",
    "blob": rf"{_DATA}/values/{_HEX}/{_HEX}",
    "owner of a reported blob": rf"{_DATA}/values/owners/reported/{_HEX}/{_HEX}\.{_HOST}",
    "owner of an uploaded blob": rf"{_DATA}/values/owners/uploaded/{_HEX}/{_HEX}\.{_HOST}",
    "uploaded payload": rf"{_DATA}/payloads/kept/{_HEX}",
    "cached payload": rf"{_DATA}/payloads/cached/{_HEX}",
    "index of payload deltas": rf"{_DATA}/payloads/deltas\.json",
    "payload change record": rf"{_DATA}/payload-changes/{_HEX}",
    "uplink usage": rf"{_DATA}/(payloads/)?uplink\.json",
    "state checkpoint": rf"{_DATA}/store\.sqlite",
    "SBOM index": rf"{_DATA}/sboms\.sqlite",
    "controller lock": rf"{_DATA}/((log|store)\.sqlite|archive/\.shortening)\.lock",
    # Agents and relays.
    "agent database": rf"{_DATA}/agent\.db",
    "agent lock": rf"{_DATA}/((components/)?lock|components/\w+/restart\.lock)",
    "relay database": rf"{_DATA}/relay\.db",
    "node certificate": rf"({_DATA}|{_HOST})/tls/(identity|roots)\.pem",
    "controller addresses": rf"{_DATA}/addresses\.json",
    "attestation key": rf"{_DATA}/attestation\.key",
    "key for secrets": rf"{_DATA}/secrets\.key",
    "secret values": rf"{_DATA}/secrets\.json",
    "secret fields": rf"{_DATA}/secret-fields\.json",
    "delivered configuration": rf"{_DATA}/config/\w+\.json",
    "declared configuration": rf"{_DATA}/config/\.\w+\.json",
    "component state": rf"{_DATA}/components/\w+/(heartbeat|record\.json|target\.json)",
    "reported updates": rf"{_DATA}/told_updates\.json",
    "release verification": rf"{_DATA}/verification/\w+\.json",
    "collected logs": rf"{_DATA}/logs\.tar\.gz",
    "wipe order": rf"{_DATA}/wipe\.json",
    # The CLI.
    "CLI contexts": r"users/contexts\.toml",
    "user certificate": rf"users/{_HOST}/(identity|roots)\.pem",
    "CA pins": rf"users/{_HOST}/roots\.pins\.json",
    "renewal schedule": rf"users/{_HOST}/\.next-renewal",
    "join token": rf"transit/{_HOST}\.token",
    "join request": rf"transit/{_HOST}\.request",
    "join answer": rf"transit/{_HOST}\.answer",
    "bundle": rf"transit/to-{_HOST}\.svxb",
    "audit export": r"transit/audit\.svxb",
    "backup": rf"transit/{_HOST}\.tar\.age",
    # Files that the product only reads.
    "webhook secret": rf"{_HOST}/webhook-secret",
    "script": rf"scripts/{_HOST}/\w+(\.toml)?",
    "application log": rf"{_HOST}\.log",
    "recorder's notes": rf"{NOTES}/.+",
}

#: Relative to the log's prefix.
ETCD_KEYS = {
    "head": "head",
    "start": "start",
    "commit": f"log/{_HEX}",
    "token base": "token-base",
    "incarnation after a restore": f"incarnation/{_HEX}",
    "archived offset": f"archived/{_HOST}",
    "replica": f"replicas/{_HOST}",
    "metadata record": "records/.+",
}

#: The records that a leader stores beside the log, on either backend.
RECORDS = {
    "shared keys": "keys",
    "known users": "people",
    "parent's addresses": "parent-addresses",
    "verified peers": "verified-peers",
    "verification of a peer": f"verification-{_HOST}",
    "bundle ledger of a peer": f"bundle-ledger-{_HOST}",
    "alert delivery state": f"webhook/{_HOST}",
    "audit delivery position": "audit",
}


def assert_kinds_match(kinds: Mapping[str, str], names: Collection[str]) -> None:
    """Asserts that every kind has a name that matches its pattern, and that every name is of some kind."""
    matches = {kind: set(filter(re.compile(pattern).fullmatch, names)) for kind, pattern in kinds.items()}
    missing = [kind for kind, matching in matches.items() if not matching]
    unknown = sorted(set(names).difference(*matches.values()))
    assert not missing, f"kinds without a fixture: {missing}"
    assert not unknown, f"names of no known kind: {unknown}"
