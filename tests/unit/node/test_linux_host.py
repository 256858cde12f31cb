from pathlib import Path

import pytest

from souverix.node.host.inventory import evaluate_health
from souverix.node.host.linux_host import LinuxHost
from souverix.v1 import node_pb2, observation_pb2
from tests.support.small_disk import no_free_space
from tests.unit.node.host_files import write_host_file


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path


def test_inventory_is_produced_even_without_host_information(root: Path) -> None:
    host = LinuxHost(root)
    inventory = host.inventory()
    inventory.ClearField("architecture")
    assert inventory == observation_pb2.Inventory(cpu=observation_pb2.Cpu(), os=observation_pb2.OperatingSystem())
    assert host.hardware() is None
    assert host.runtime() == node_pb2.RuntimeState()
    assert host.packages().debian == ()


def test_processors_are_counted_by_socket_and_core(root: Path) -> None:
    processors = [
        f"processor\t: {number}\nvendor_id\t: Vendor\nmodel name\t: Model X\n"
        f"physical id\t: {socket}\ncore id\t\t: {core}\n"
        for number, (socket, core) in enumerate([(0, 0), (0, 1), (1, 0), (1, 1), (0, 0), (0, 1)])
    ]
    write_host_file(root, "proc/cpuinfo", "\n".join(processors))
    cpu = LinuxHost(root).inventory().cpu
    assert (cpu.model, cpu.vendor, cpu.cores, cpu.logical_processors) == ("Model X", "Vendor", 4, 6)


def test_processors_without_core_ids_are_counted_by_topology(root: Path) -> None:
    write_host_file(root, "proc/cpuinfo", "processor : 0\nCPU implementer : 0x41\n\nprocessor : 1\n")
    for number in range(2):
        topology = f"sys/devices/system/cpu/cpu{number}/topology"
        write_host_file(root, f"{topology}/physical_package_id", "0\n")
        write_host_file(root, f"{topology}/core_id", f"{number}\n")
    cpu = LinuxHost(root).inventory().cpu
    assert (cpu.vendor, cpu.cores, cpu.logical_processors) == ("0x41", 2, 2)


def test_memory_kernel_hostname_and_times_are_read(root: Path) -> None:
    write_host_file(root, "proc/meminfo", "MemTotal:       2048 kB\nMemFree: 1 kB\n")
    write_host_file(root, "proc/stat", "cpu 1 2 3\nbtime 1700000000\n")
    write_host_file(root, "proc/uptime", "12.5 20.0\n")
    for name, content in {
        "ostype": "Linux\n",
        "osrelease": "6.1.0-18-amd64\n",
        "hostname": "edge-7\n",
        "arch": "riscv64\n",
    }.items():
        write_host_file(root, f"proc/sys/kernel/{name}", content)
    write_host_file(root, "etc/os-release", 'ID=debian\nNAME="Debian GNU/Linux"\nVERSION_ID="12"\n# no = x\n')
    host = LinuxHost(root)
    inventory = host.inventory()
    assert inventory.memory_bytes == 2048 * 1024
    assert inventory.boot_time.seconds == 1_700_000_000
    assert host.runtime().uptime.ToMilliseconds() == 12_500
    assert (inventory.kernel, inventory.hostname) == ("Linux 6.1.0-18-amd64", "edge-7")
    assert inventory.architecture == "riscv64"
    assert (inventory.os.id, inventory.os.name, inventory.os.version) == ("debian", "Debian GNU/Linux", "12")


def test_only_physical_devices_are_listed_as_disks(root: Path) -> None:
    write_host_file(root, "sys/block/loop0/size", "8\n")
    write_host_file(root, "sys/block/sr0/size", "0\n")
    write_host_file(root, "sys/block/sr0/device/model", "Drive\n")
    write_host_file(root, "sys/block/nvme0n1/size", "1000\n")
    write_host_file(root, "sys/block/nvme0n1/device/model", "Disk 1\n")
    write_host_file(root, "sys/block/nvme0n1/device/serial", "S1  \n")
    assert list(LinuxHost(root).inventory().disks) == [
        observation_pb2.Disk(device="nvme0n1", model="Disk 1", serial="S1", capacity_bytes=1000 * 512)
    ]


def test_only_storage_backed_file_systems_are_listed_without_duplicates(root: Path) -> None:
    (root / "data disk").mkdir()
    (root / "bind/of/data").mkdir(parents=True)
    mounts = [
        "2 1 0:1 / /proc rw - proc proc rw",
        "3 1 254:0 /data /bind/of/data rw - ext4 /dev/vda rw",
        "4 1 254:0 / /data\\040disk rw shared:1 master:2 - ext4 /dev/vda rw,errors=remount-ro",
        "1 0 0:2 / / rw - overlay overlay rw",
        "5 1 7:1 / /bind ro - squashfs /dev/loop1 ro",
        "6 1 8:0 / /not/there rw - ext4 /dev/gone rw",
        "7 1 0:3 / /tmp rw - tmpfs tmpfs rw",
        "cut short",
    ]
    write_host_file(root, "proc/self/mountinfo", "\n".join(mounts))
    filesystems = LinuxHost(root).inventory().filesystems
    assert [(fs.mount_point, fs.source, fs.type) for fs in filesystems] == [
        ("/", "overlay", "overlay"),
        ("/data disk", "/dev/vda", "ext4"),
    ]
    assert all(fs.capacity_bytes >= fs.available_bytes > 0 for fs in filesystems)


@pytest.mark.parametrize("mount_mode", ["rw", "ro"], ids=["unconfined", "ProtectSystem=strict"])
@pytest.mark.parametrize("image", ["overlay composefs", "overlay overlay", "ext4 /dev/dm-0"])
def test_only_writable_file_systems_can_be_nearly_full(root: Path, image: str, mount_mode: str) -> None:
    for directory in ("sysroot", "boot", "var"):
        (root / directory).mkdir()
    mounts = [
        "1 1 0:1 / / rw - rootfs rootfs rw",
        f"2 1 0:2 / / ro,relatime shared:1 - {image} ro,seclabel",
        "3 2 254:4 / /sysroot ro - xfs /dev/vda4 rw",
        "4 2 254:3 / /boot ro - ext4 /dev/vda3 ro",
        f"5 2 254:4 /ostree/deploy/rhcos/var /var {mount_mode} - xfs /dev/vda4 rw",
    ]
    write_host_file(root, "proc/self/mountinfo", "\n".join(mounts))

    with no_free_space():
        health = evaluate_health(LinuxHost(root).inventory())

    assert health == (node_pb2.RUNTIME_HEALTH_DEGRADED, "file system nearly full: /var")


@pytest.mark.parametrize("is_confined", [False, True])
def test_a_file_system_that_an_error_made_read_only_is_still_checked(root: Path, is_confined: bool) -> None:
    for directory in ("data", "image"):
        (root / directory).mkdir()
    mounts = (
        "1 0 0:2 / / rw - overlay overlay ro\n"
        "2 1 7:0 / /image rw - squashfs /dev/loop0 ro\n"
        "3 1 254:4 / /data rw,relatime - ext4 /dev/vdb ro,errors=remount-ro"
    )
    if is_confined:
        write_host_file(root, "proc/1/mountinfo", mounts)
        mounts = mounts.replace(" rw", " ro")
    write_host_file(root, "proc/self/mountinfo", mounts)

    with no_free_space():
        health = evaluate_health(LinuxHost(root).inventory())

    assert health == (node_pb2.RUNTIME_HEALTH_DEGRADED, "file system nearly full: /data")


def test_accelerators_are_named_by_the_driver_or_by_the_bus(root: Path) -> None:
    write_host_file(root, "proc/driver/nvidia/gpus/0000:01:00.0/information", "Model: \t NVIDIA A2\nIRQ: 1\n")
    write_host_file(root, "sys/class/drm/card0/device/vendor", "0x10de\n")
    write_host_file(root, "sys/class/drm/card1/device/vendor", "0x1002\n")
    write_host_file(root, "sys/class/drm/card1/device/device", "0x73bf\n")
    write_host_file(root, "sys/class/drm/card1/device/mem_info_vram_total", "1024\n")
    write_host_file(root, "sys/class/drm/card1-HDMI-A-1/device/vendor", "0x1002\n")
    assert list(LinuxHost(root).inventory().gpus) == [
        observation_pb2.Gpu(model="NVIDIA A2", vendor="NVIDIA"),
        observation_pb2.Gpu(model="PCI 1002:73bf", vendor="AMD", memory_bytes=1024),
    ]


def test_hardware_comes_from_dmi_or_the_device_tree(root: Path) -> None:
    write_host_file(root, "proc/device-tree/model", "Board 4\0")
    write_host_file(root, "proc/device-tree/serial-number", "0001\0")
    board = LinuxHost(root).hardware()
    assert board is not None
    assert (board.model, board.serial) == ("Board 4", "0001")
    write_host_file(root, "sys/class/dmi/id/sys_vendor", "Manufacturer\n")
    write_host_file(root, "sys/class/dmi/id/product_name", "Box\n")
    box = LinuxHost(root).hardware()
    assert box is not None
    assert (box.manufacturer, box.model) == ("Manufacturer", "Box")


def test_status_file_with_invalid_bytes_is_parsed(root: Path) -> None:
    status = b"Package: p\nStatus: install ok installed\nVersion: 1\nMaintainer: J\xf8rgen\x0c\n\n"
    (root / "var/lib/dpkg").mkdir(parents=True)
    (root / "var/lib/dpkg/status").write_bytes(status)
    packages = LinuxHost(root).packages()
    assert [package.name for package in packages.debian] == ["p"]
    assert "protobuf" in {package.name for package in packages.python}


def test_real_host_is_inspected() -> None:
    inventory = LinuxHost().inventory()
    assert inventory.cpu.logical_processors >= 1
    assert inventory.memory_bytes > 0
    assert inventory.kernel.startswith("Linux ")
    assert any(filesystem.mount_point == "/" for filesystem in inventory.filesystems)


@pytest.mark.parametrize(
    ("supplies", "battery_pct"),
    [
        pytest.param([], None, id="no supply"),
        pytest.param(["type=Mains online=1"], None, id="mains only"),
        pytest.param(["type=Battery scope=Device capacity=5"], None, id="a mouse"),
        pytest.param(["type=Battery present=0 capacity=0"], None, id="an empty bay"),
        pytest.param(["type=Battery capacity=-1 energy_full=9"], None, id="unreadable"),
        pytest.param(["type=Battery capacity=0"], 0, id="empty"),
        pytest.param(["type=Battery scope=System capacity=104"], 100, id="above full"),
        pytest.param(["type=Battery energy_now=30 energy_full=40"], 75, id="by energy"),
        pytest.param(["type=Battery charge_now=10 charge_full=40"], 25, id="by charge"),
        pytest.param(["type=Battery capacity=80", "type=Battery scope=Device capacity=5"], 80, id="beside a mouse"),
        pytest.param(
            [
                "type=Battery capacity=100 energy_full=24000000",
                "type=Battery capacity=20 charge_full=6000000 voltage_min_design=12000000",
            ],
            40,
            id="two, by their sizes",
        ),
        pytest.param(
            ["type=Battery capacity=100 energy_full=24000000", "type=Battery capacity=20"],
            60,
            id="two, one of unknown size",
        ),
    ],
)
def test_only_the_system_battery_is_reported(root: Path, supplies: list[str], battery_pct: int | None) -> None:
    for number, attributes in enumerate(supplies):
        for name, value in (part.split("=") for part in attributes.split()):
            write_host_file(root, f"sys/class/power_supply/S{number}/{name}", f"{value}\n")
    assert LinuxHost(root).runtime() == node_pb2.RuntimeState(battery_pct=battery_pct)
