"""Reads the configured root of trust, and checks at the start that it matches the log."""

from __future__ import annotations

from pathlib import Path

from controller.config.sections import ConfigError, ControllerConfig, TrustSection
from federation.events.aspects import GENESIS, ROOT_SUCCESSION
from federation.events.identifiers import Key
from federation.rules.root_succession import ROOT_UNKNOWN, root_keys_in_chain
from federation.state.state import FederationState
from souverix.formats.bundle.root_chain import RootFileRefused, read_chain
from souverix.v1 import signing_key_pb2

_ADVICE = (
    "name the chain of roots that leads from that key to the genesis in trust.root_chain (a controller that runs gives "
    "it: souverixctl pki root chain --out FILE), or correct the key"
)


def read_root_chain(trust: TrustSection) -> tuple[signing_key_pb2.RootSuccession, ...]:
    """Returns the chain from the configured root to the genesis; empty if none is configured. Raises `ConfigError`."""
    path = trust.root_chain
    if not path:
        return ()
    try:
        chain = read_chain(Path(path).read_bytes()).successions
    except OSError as error:
        raise ConfigError(f"trust.root_chain {path} cannot be read: {error.strerror}") from error
    except RootFileRefused as error:
        raise ConfigError(f"trust.root_chain {path}: {error}") from error
    if bytes.fromhex(trust.root_public_key) not in root_keys_in_chain(chain):
        raise ConfigError(
            f"trust.root_public_key is none of the roots in trust.root_chain {path}; one of the two is of another "
            "federation, or the chain is too old (souverixctl pki root verify shows what is in it)"
        )
    return tuple(chain)


def check_roots(state: FederationState, config: ControllerConfig) -> None:
    """Raises `ConfigError` if the log is based on another root than the configured one: no write would be valid."""
    own_domain = config.controller.domain
    path = state.authority.path_of(own_domain)
    if path is None:
        if state.siblings(Key(own_domain, f"domains/{own_domain}", GENESIS)) or is_genesis_waiting(
            state
        ):
            raise ConfigError(
                f"trust.root_public_key did not sign the genesis in this controller's log: {_ADVICE}"
            )
        return
    succession = state.winner(succession_key(path[0]))
    if succession is not None and state.keys.roots.rejection_reason(succession.body()) is not None:
        raise ConfigError(
            "trust.root_chain names other roots than the log does: one of the two was signed by a stolen root key. "
            "Find out which before this controller goes on"
        )


def is_genesis_waiting(state: FederationState) -> bool:
    """Returns whether a genesis was received that the configured root does not cover."""
    return any(state.streams[stream].waiting_reason == ROOT_UNKNOWN for stream in state.blocked)


def succession_key(root_domain: str) -> Key[signing_key_pb2.RootSuccession]:
    """Returns the key of the fact that holds the newest root succession."""
    return Key(root_domain, f"domains/{root_domain}", ROOT_SUCCESSION)
