"""Installs the hosts that the tests resume, and uses the everyday features.

global: desk, which has no application
└─ region
   ├─ zone: the pair oslo-a and oslo-b, kiosk, offline, and remote behind relay
   └─ island, which is air-gapped: pump
"""

from tests.fleet.applications import limit_load
from tests.fleet.fleet import LOOPBACK, RECONNECT_TIME_S
from tests.fleet.released_data.full.federation import SCRIPT, SECRET, Federation
from tests.support.fakes.receivers import SECRET_LINE
from tests.support.fakes.tokens import ISSUER, PROVIDER, Provider


def install(federation: Federation) -> None:
    fleet = federation.fleet
    fleet.init()
    federation.add_controller("region", "global", level="regional")
    zone = federation.add_controller("zone", "region", settings={"uplink.max_mib_per_day": 1000})
    island = federation.add_site("island", "region")
    fleet.add_user("bob", "viewer")
    fleet.ctl("config", "use-context", federation.root.admin)

    for name in ("oslo-a", "oslo-b"):
        federation.add_node(name, "zone", "--tag=app", "--label=pair=oslo")
    (log := federation.directory / "kiosk.log").write_text("the till has opened\n")
    federation.add_node("kiosk", "zone", logs=[str(log)])
    federation.add_node("offline", "zone")
    federation.nodes["relay"] = fleet.add_relay("relay", zone)
    federation.add_node("remote", "zone", relay=federation.nodes["relay"])
    federation.add_node("pump", "island", "--tag=app")
    island.send_bundle(federation["region"])
    federation.nodes["desk"] = fleet.add_node("desk", None, "--tag=desk")


def connect_external_systems(federation: Federation) -> None:
    """Gives the root a webhook, an audit receiver and an OIDC provider."""
    root = federation.root
    (secret_file := root.directory / "webhook-secret").write_text(SECRET_LINE)
    federation.oidc_keys = Provider().key_set()
    root.configure(
        {
            "webhooks": [{"name": "pager", "url": f"http://{LOOPBACK}/hook", "secret_file": str(secret_file)}],
            "audit_receiver": {"address": f"{LOOPBACK}:6514", "tls": False},
            "listen.user_address": f"{LOOPBACK}:7000",
            "access.oidc": {"name": PROVIDER, "issuer": ISSUER, "audience": "souverix"},
        }
    )
    root.restart()
    federation.wait(RECONNECT_TIME_S)


def declare_resources(federation: Federation) -> None:
    root, region, zone = federation.root, federation["region"], federation["zone"]
    root.ctl(
        "create policy global/base --config base:port=5060 --secret base:password=- --node-tag desk --yes", stdin=SECRET
    )
    root.ctl("set policy global/base --config base:port=5061 --yes")
    root.ctl("create policy global/obsolete --yes")
    root.ctl("delete policy global/obsolete --yes")
    region.ctl("set domain region --redundancy-label pair --yes")
    region.ctl("set domain region --yes --child-limit", "zone events=1000000")
    zone.ctl("create domain rack --parent zone --kind cluster --tag lab")
    zone.ctl("create node spare --kind gateway --label site=depot")
    zone.ctl("set placement spare --domain rack --reason rewired")
    zone.ctl("create relationship oslo-a oslo-b --type signaling --id pair")
    root.ctl("set desired-state desk --secret till:pin=-", stdin=SECRET)
    zone.ctl("set desired-state spare --version app=3")
    zone.ctl("create waiver spare components.app.target_version --any-value --reason 'not delivered' --duration 30d")
    federation.wait(20)


def report_gauges(federation: Federation) -> None:
    limit_load(federation["region"], 90)
    for load in (10, 20, 30):
        federation.applications["offline"].load = load
        federation.wait(15)


def run_commands(federation: Federation) -> None:
    root = federation.root
    root.ctl("command ping remote --wait")
    root.ctl(f"command run-script kiosk --script {SCRIPT} --wait")
    root.ctl("command restart oslo-a --component app --yes --wait")
    root.ctl("command refresh-inventory relay")
    root.ctl("command collect-logs kiosk --wait")
    cancelled = root.ctl("command ping spare -o json").json["command"]["id"]
    root.ctl("command cancel --reason mistake", cancelled)


def complete_rollouts(federation: Federation) -> None:
    """Runs a policy's rollout and a job to their ends, also at the air-gapped site."""
    region = federation["region"]
    region.ctl("create policy region/app --node-tag app --version app=2 --max-unavailable 1 --soak-time 10s --yes")
    region.ctl("rollout pause region/app")
    region.ctl("rollout resume region/app")
    region.ctl("rollout override region/app --ttl 1m --reason 'ticket 4711'")
    region.ctl("create job region/restart --action 'restart app' --filter tags:app --soak-time 1s --yes")
    for _ in range(3):
        federation.wait(45)
        region.send_bundle(federation["island"])
    federation["island"].send_bundle(region)
    assert federation.applications["pump"].version == "2"


def change_keys(federation: Federation) -> None:
    """Changes the zone's signing key and CA and the federation's root key, and revokes a user's certificate."""
    root, offline = federation.root, federation.fleet.offline_dir
    federation["zone"].change_key()
    for step in ("start", "switch", "finish"):
        root.ctl("pki rotation", step, "zone")
        federation.wait(5)

    chain, new_key = offline / "root-chain.bin", offline / "root-key-2.pem"
    root.run("keygen", "--out", new_key)
    root.ctl(
        *("pki root rotate", "--genesis", offline / "last-genesis.bin", "--out", chain),
        *("--old-key", offline / "root-key.pem", "--new-key", new_key),
        stdin=(offline / "passphrase").read_text(),
    )
    root.ctl("pki root publish", chain)

    federation.fleet.add_user("mallory")
    root.ctl("pki revoke user:mallory --reason 'has left'")
