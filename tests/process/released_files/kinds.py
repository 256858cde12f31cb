"""Every kind of file in a recording. Each pattern must match a recorded file, and each file must match a pattern."""

_STATE = "nodes/*/state"
_COMPONENT = f"{_STATE}/components/*"
#: The updater service's directory: its own if the service is separate, and otherwise the agent's.
_WORK = ("nodes/pinned/state-updates", "nodes/tpm/state")
_INSTALLED = "nodes/*/opt/*"

KINDS = {
    "node settings": ["nodes/*/node.toml"],
    "state format": [f"{_STATE}/format"],
    "component target": [f"{_COMPONENT}/target.json"],
    "component record": [f"{_COMPONENT}/record.json"],
    "interrupted updater run": [f"{_COMPONENT}/running"],
    "inspection heartbeat": [f"{_COMPONENT}/heartbeat"],
    "updater service lock": [f"{_STATE}/components/lock"],
    "disk reserve": [f"{work}/components/.reserve" for work in _WORK],
    "reported updates": [f"{_STATE}/told_updates.json"],
    "downloaded payload": [f"{_COMPONENT}/payloads/{'[0-9a-f]' * 64}"],
    "partial download": [f"{_COMPONENT}/payloads/*.part"],
    "staged payload copy": ["nodes/pinned/state-updates/components/*/payloads/*"],
    "updater configuration": [f"{work}/components/*/config.json" for work in _WORK],
    "configuration file journal": [f"{work}/components/*/generations/journal.json" for work in _WORK],
    "release script record": ["nodes/pinned/state-updates/components/*/scripts.json"],
    "application marker": [f"{_COMPONENT}/application"],
    "application index": ["nodes/*/opt/.added/web"],
    "application journal": ["nodes/*/opt/.added/.generations/*/journal.json"],
    "installed release": [f"{_INSTALLED}/{path}" for path in ("releases/*/**", "current", ".lists/[0-9]*")],
    "retained release": [f"{_INSTALLED}/{path}" for path in (".previous", ".original", ".lists/.original")],
    "adopted installation marker": ["nodes/pinned/state-updates/components/*/files/unlisted"],
    "unfinished installation": [f"{_INSTALLED}/{path}" for path in (".staged", "restart-due")],
    "installed configuration": [f"{_INSTALLED}/{path}" for path in ("config.json", ".config-was-public", "config/*")],
    "Helm release receipt": [f"{_COMPONENT}/files/receipt.json", f"{_COMPONENT}/files/crds.json"],
    "signer pins": ["nodes/*/node.pins.toml"],
    "offered pin rotations": [f"{_STATE}/pin_rotations.json"],
    "accepted pin rotations": ["nodes/*/state-updates/verification/rotations"],
    "release counters": [f"{work}/verification/*.json" for work in _WORK],
    "node secrets": [f"{_STATE}/{name}" for name in ("secrets.key", "secrets.json", "secret-fields.json")],
    "TPM keys": [f"{_STATE}/tls/identity.pem", f"{_STATE}/tls/roots.pem", f"{_STATE}/secrets.wrapped"],
    "encrypted secret files": [f"{_COMPONENT}/secret-files.json"],
    "collected logs": [f"{_STATE}/logs.tar.gz"],
    "wipe order": [f"{_STATE}/wipe.json"],
    "telemetry buffer": [f"{_STATE}/telemetry/spans/*"],
    "release and its signed statement": ["releases/*.tar", "releases/*.json", "hsm/statement.json"],
    "HSM key references": ["hsm/release.key", "hsm/*/ca-key.pem", "hsm/*/ca.pem", "hsm/*/roots.pem"],
    "offline keys": [
        f"federation/offline/{name}"
        for name in ("root-key.pem", "ca-key.pem", "ca.pem", "roots.pem", "passphrase", "backup-key.txt")
    ],
    "genesis record": ["federation/offline/last-genesis.bin"],
    "root key chain": ["kept/root-chain.bin", "kept/next-root-key.pem"],
    "CA request with its encrypted key": ["kept/pending-ca/ca-key.pem", "kept/pending-ca/request.csr"],
    "join by files": [f"kept/join/*/{name}" for name in ("token", "request", "answer")],
    "pending join": [
        f"federation/*/data/*/{name}"
        for name in ("unfinished/signing-key.pem", "unfinished/enrolling-key.pem", "join-token.sha256")
    ],
    "key envelope": ["kept/key-envelope.bin"],
    "audit export": ["kept/audit.svxb"],
    "resource files": ["kept/resources/**/*.yaml", "kept/secrets.yaml"],
    "Kafka records": ["kafka/protobuf.json", "kafka/json.json"],
    "settings": [f"settings/{name}-*.toml" for name in ("controller", "node", "console", "export", "manifest")],
    "Helm values": ["helm/defaults.yaml", "helm/values/*.yaml"],
    # The federation fixture in tests/fleet/released_data covers these formats.
    "controller and users that the other files belong to": [
        "federation/global/**",
        "federation/users/**",
        "federation/export-*.toml",
    ],
    "test equipment": ["locations.json", "values/*.json", "devices/**", "nodes/*/hook"],
}
