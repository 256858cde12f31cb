"""Loads the configured root of trust and verifies at startup that it matches the event log."""

from pathlib import Path

from controller.config.sections import ConfigError, ControllerConfig, TrustSection
from federation.events.aspects import GENESIS, ROOT_KEY_ROTATION
from federation.events.identifiers import Key
from federation.rules.root_key_rotation import ROOT_UNKNOWN, root_keys_in_chain
from federation.state.state import FederationState
from souverix.formats.bundle.root_chain import InvalidRootFile, read_chain
from souverix.v1 import signing_key_pb2

_ADVICE = (
    "correct the key, or set trust.root_chain to the chain of root keys that links it to the genesis "
    "record (export the chain from a running controller with `souverixctl pki root chain --out FILE`)"
)


def read_root_chain(trust: TrustSection) -> tuple[signing_key_pb2.RootKeyRotation, ...]:
    """Returns the root key rotations in `trust.root_chain`, if it is set. Raises `ConfigError`."""
    path = trust.root_chain
    if not path:
        return ()
    try:
        chain = read_chain(Path(path).read_bytes()).rotations
    except OSError as error:
        raise ConfigError(f"failed to read trust.root_chain {path}: {error.strerror}") from error
    except InvalidRootFile as error:
        raise ConfigError(f"trust.root_chain {path}: {error}") from error
    if bytes.fromhex(trust.root_public_key) not in root_keys_in_chain(chain):
        raise ConfigError(
            f"trust.root_public_key is not in trust.root_chain {path}: the key and the chain belong "
            "to different federations, or the chain is outdated; inspect the chain with `souverixctl "
            "pki root verify`"
        )
    return tuple(chain)


def check_roots(state: FederationState, config: ControllerConfig) -> None:
    """Raises `ConfigError` if the event log has a different root of trust, which would make every write invalid."""
    own_domain = config.controller.domain
    path = state.authority.get_path(own_domain)
    if path is None:
        if state.siblings(Key(own_domain, f"domains/{own_domain}", GENESIS)) or is_genesis_waiting(state):
            raise ConfigError(
                f"trust.root_public_key did not sign the genesis record in this controller's event log; {_ADVICE}"
            )
        return
    rotation = state.winner(rotation_key(path[0]))
    if rotation is not None and state.keys.roots.rejection_reason(rotation.body()) is not None:
        raise ConfigError(
            "trust.root_chain conflicts with the root keys in the event log, so one of them was "
            "signed with a compromised root key. Determine which is genuine before starting this "
            "controller"
        )


def is_genesis_waiting(state: FederationState) -> bool:
    """Returns whether a received genesis record is blocked because its root key is not trusted."""
    return any(state.streams[stream].waiting_reason == ROOT_UNKNOWN for stream in state.blocked)


def rotation_key(root_domain: str) -> Key[signing_key_pb2.RootKeyRotation]:
    """Returns the key of the record that contains the latest root key rotation."""
    return Key(root_domain, f"domains/{root_domain}", ROOT_KEY_ROTATION)
