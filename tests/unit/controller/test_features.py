"""Tests that features install independently and encapsulate their state."""

import importlib
import pkgutil
import re
from pathlib import Path

import pytest

import controller.features
from controller.app import FEATURES, assemble
from controller.config.sections import ControllerConfig, ControllerSection, ListenSection, LogSection, TrustSection
from controller.features import advisories, policies, supply
from controller.features.attention.feed import AttentionFeed
from controller.features.policies.api import PolicyMethods
from controller.pki.signing import Ed25519Signer
from controller.rpc.host import Feature, Host

CONTROLLER = Path(controller.features.__file__).parents[1]
SOURCES = {path.relative_to(CONTROLLER): path.read_text() for path in CONTROLLER.rglob("*.py")}
REPLICA = Path("replica/replica.py")

#: Advisories are matched against the SBOM index.
NEEDS: dict[Feature, list[Feature]] = {advisories.install: [supply.install]}


@pytest.fixture
def config(tmp_path: Path) -> ControllerConfig:
    Ed25519Signer.generate().save(tmp_path / "key.pem")
    return ControllerConfig(
        ControllerSection("global-control", "global", tmp_path / "data"),
        TrustSection(Ed25519Signer.generate().public_key.hex(), tmp_path / "key.pem"),
        listen=ListenSection("127.0.0.1:0"),
        log=LogSection(kind="sqlite"),
    )


def test_every_feature_is_listed_once() -> None:
    packages = pkgutil.iter_modules(controller.features.__path__, "controller.features.")
    installs = {importlib.import_module(package.name).install for package in packages}
    assert set(FEATURES) == installs
    assert len(FEATURES) == len(installs)


@pytest.mark.parametrize("install", FEATURES, ids=lambda install: install.__module__)
async def test_a_feature_starts_without_the_others(config: ControllerConfig, install: Feature) -> None:
    async with assemble(config, [*NEEDS.get(install, ()), install]) as host:
        host.start()
        await host.wait_until_serving()
        assert host.listeners.port
    assert not host.failure.done()


async def test_only_installed_features_are_available(config: ControllerConfig) -> None:
    async with assemble(config, [policies.install]) as host:
        assert host.listeners.services.names == ["souverix.v1.PolicyService"]
        assert isinstance(host.get(PolicyMethods), PolicyMethods)
        with pytest.raises(LookupError, match="AttentionFeed"):
            host.get(AttentionFeed)


async def test_failing_task_stops_the_replica(config: ControllerConfig) -> None:
    class Failing:
        async def run(self) -> None:
            raise RuntimeError("broken")

    def install(host: Host) -> None:
        host.run_always(Failing())

    async with assemble(config, [install]) as host:
        host.start()
        with pytest.raises(RuntimeError, match="broken"):
            await host.wait_until_serving()


def test_only_the_replica_sets_its_fields() -> None:
    assignment = re.compile(r"replica\.\w+(?:\.\w+)* [-+]?= .*")
    assert not {path: found for path, text in SOURCES.items() if (found := assignment.findall(text))}


def test_the_replica_has_no_field_that_only_features_use() -> None:
    replica = SOURCES[REPLICA]
    fields = re.findall(r"^ {8}self\.([a-z]\w*)(?::.*)? = ", replica, re.MULTILINE)
    assert "state" in fields
    core = "".join(text for path, text in SOURCES.items() if path.parts[0] != "features")
    assert not [
        field
        for field in fields
        if len(re.findall(rf"self\.{field}\b", replica)) == 1 and not re.search(rf"replica\.{field}\b", core)
    ]
