"""Kubernetes nodes with real kubelets, in one QEMU guest. The guest is emulated, so it needs no KVM.

Each node has its own kubelet, containerd and kube-proxy, and two NVMe drives. Only the first enforces network policies.
The nodes are namespaces of the guest's kernel; see ../guest/start-node. The control plane and a bucket run outside it.

The guest has no outside network. QEMU forwards a few ports from and to the loopback device of a network namespace that
the test has to itself. There, a node has the same address as in the guest.
"""

import json
import os
import platform
import re
import shutil
import socket
import tempfile
from pathlib import Path

from support.chart import NAMESPACE
from support.containers import PACKAGES, output_of, podman, set_up_podman
from support.environment import REPOSITORY, TARGET_DIR, binary, require_program
from support.kubernetes import ControlPlane
from support.namespaces import ZoneNetwork
from support.wait import wait_for

SCRIPTS = Path(__file__).parents[1] / "guest"
NODES = (1, 2, 3)
# The address at which the guest reaches the API server and the bucket.
OUTSIDE = "10.0.2.100"
BUCKET_PORT = 9000
ROUTER, ROUTER_IPV6 = "10.0.2.15", "fd00:2::15"
SHELL_PORT = 23
KUBELET_PORT = 10250
NODE_PORTS = (30092, 30100, 30200)
TIMEOUT = 900
KERNEL_PACKAGE = "linux-image-cloud-amd64"
POLICY_ENFORCER = "sigs.k8s.io/kube-network-policies/cmd@v0.8.0"

CONTAINERD_CONFIG = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
cni.bin_dir = "/usr/lib/cni"
"""
COREFILE = """
cluster.local {
    kubernetes {
        kubeconfig /etc/kubernetes/config test
    }
}
"""
KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [ROUTER_IPV6, ROUTER],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "cpuManagerPolicy": "static",
    "reservedSystemCPUs": "0",
    "runtimeRequestTimeout": "10m",
    # Measuring the containers' files is expensive in an emulator.
    "localStorageCapacityIsolation": False,
    "evictionHard": {"memory.available": "100Mi"},
}


def node_address(number):
    return f"10.0.2.2{number}"


def network_config(number, has_ipv4=True):
    """Returns the CNI configuration of a node. Its pods always have IPv6."""
    subnets = {"0.0.0.0/0": f"10.1.{number}.0/24"} if has_ipv4 else {}
    subnets["::/0"] = f"fd00:1:{number}::/64"
    ranges = [[{"subnet": subnet}] for subnet in subnets.values()]
    ipam = {"type": "host-local", "ranges": ranges, "routes": [{"dst": route} for route in subnets]}
    return json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": ipam}]})


def _bootstrap_system():
    """Returns the root directory of a Debian system with its kernel, containerd and the CNI plugins."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    system = TARGET_DIR / f"guest-{release}"
    if not system.exists():
        with tempfile.TemporaryDirectory(dir=TARGET_DIR) as work:
            root = f"{work}/root"
            packages = "--include=containerd,containernetworking-plugins,iproute2,iptables,kmod,socat"
            output_of("debootstrap", "--variant=minbase", packages, release, root, timeout=TIMEOUT)
            # This kernel mounts an NVMe drive without an initramfs, which installing its package would build.
            version = re.search(r"Depends: linux-image-(\S+)", output_of("apt-cache", "depends", KERNEL_PACKAGE))[1]
            output_of("apt-get", "download", f"linux-image-{version}", cwd=work)
            output_of("dpkg-deb", "--extract", *Path(work).glob("*.deb"), f"{work}/kernel")
            output_of("cp", "--archive", f"{work}/kernel/boot", root)
            output_of("cp", "--archive", f"{work}/kernel/lib/modules", f"{root}/usr/lib")
            output_of("chroot", root, "depmod", version)
            os.rename(root, system)
    return system


def _build_policy_enforcer():
    program = TARGET_DIR / "kube-network-policies" / "cmd"
    if not program.exists():
        variables = {**os.environ, "GOBIN": str(program.parent), "CGO_ENABLED": "0"}
        output_of("go", "install", POLICY_ENFORCER, env=variables, timeout=2 * TIMEOUT)
    return program


def _save_images(sandbox, archive):
    """Builds Sakia's image, and from it one whose only purpose is to hold the namespaces of a pod."""
    set_up_podman(sandbox)
    release = sandbox.path / "release"
    release.mkdir()
    output_of("strip", "-o", release / "sakia", binary("sakia"))
    for name in ("LICENSE", "THIRD-PARTY-LICENSES.txt"):
        shutil.copy(REPOSITORY / "LICENSE", release / name)
    image, build = "docker.io/library/sakia:latest", ["build", "--format=docker", "--network=host"]
    podman(*build, f"--build-context=release={release}", "--tag", image, PACKAGES / "docker", timeout=TIMEOUT)
    (release / "Dockerfile").write_text(f'FROM {image}\nENTRYPOINT ["sleep", "infinity"]\n')
    podman(*build, "--tag=pause", release)
    podman("save", "--multi-image-archive", "--output", archive, image, "pause")


class Guest:
    """A running guest without nodes. `kubernetes` is its control plane."""

    def __init__(self, sandbox):
        for program, package in {"qemu-system-x86_64": "qemu-system-x86", "socat": "socat", "go": "golang"}.items():
            require_program(program, f"apt-get install {package}")
        for program, package in {"kubelet": "kubernetes-node", "coredns": "coredns"}.items():
            require_program(program, f"micromamba install -c conda-forge {package}")
        self.sandbox = sandbox
        self.root = sandbox.path / "root"
        _save_images(sandbox, sandbox.path / "images.tar")
        output_of("cp", "--archive", _bootstrap_system(), self.root)
        self._install_programs()
        self._import_images(sandbox.path / "images.tar")

        ZoneNetwork(sandbox, [])
        # QEMU presents a connection from 127.0.0.1 to the guest as one from 10.0.2.2.
        output_of("ip", "route", "add", "local", "10.0.2.0/24", "dev", "lo", "src", "127.0.0.1")
        sandbox.spawn("bucket", [binary("sakia"), "bucket", "--data", sandbox.path / "bucket", "--port", BUCKET_PORT])
        self.kubernetes = ControlPlane(sandbox, NAMESPACE, address_for_kubelets=OUTSIDE)
        self._configure()
        self._boot()

    def _install_programs(self):
        programs = {name: shutil.which(name) for name in ("coredns", "kubelet", "kube-proxy")}
        programs |= {"kube-network-policies": _build_policy_enforcer()}
        for name, path in (programs | {script.name: script for script in SCRIPTS.iterdir()}).items():
            shutil.copy(path, self.root / "usr/local/bin" / name)

    def _import_images(self, archive):
        """Unpacks the images for all nodes before the guest starts, which is much faster than in it."""
        archive.rename(self.root / "images.tar")
        (self.root / "etc/containerd/config.toml").write_text(CONTAINERD_CONFIG)
        script = """
            mount -t proc proc /proc
            containerd &
            until ctr version; do sleep 1; done
            ctr --namespace k8s.io images import /images.tar
            rm /images.tar
        """
        output_of("unshare", "--mount", "--net", "--pid", "--fork", "chroot", self.root, "sh", "-ec", script)
        for number in NODES:
            state = self.root / f"nodes/node-{number}/var/lib"
            state.mkdir(parents=True)
            output_of("cp", "--archive", "--link", self.root / "var/lib/containerd", state)
            # The nodes share all files but the databases.
            for database in state.glob("containerd/*/*.db"):
                contents = database.read_bytes()
                database.unlink()
                database.write_bytes(contents)

    def _configure(self):
        cluster = {"server": f"https://{OUTSIDE}:6443", "certificate-authority": "/etc/kubernetes/ca.crt"}
        config = json.loads(Path(self.kubernetes.environment["KUBECONFIG"]).read_text())
        files = {
            "etc/kubernetes/config": json.dumps({**config, "clusters": [{"name": "test", "cluster": cluster}]}),
            "etc/kubernetes/ca.crt": self.kubernetes.ca_certificate.read_text(),
            "etc/kubernetes/token": self.kubernetes.token,
            "etc/kubernetes/kubelet.json": json.dumps(KUBELET_CONFIG),
            "etc/kubernetes/Corefile": COREFILE,
            "etc/hosts": "127.0.0.1 localhost\n",
            "etc/machine-id": f"{1:032x}\n",
        }
        files |= {f"nodes/node-{number}/etc/cni/net.d/pods.conflist": network_config(number) for number in NODES}
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def _drive(self, serial, size, *options):
        file = self.sandbox.path / f"{serial}.img"
        output_of("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", *options, file, size)
        drive = f"file={file},id={serial},if=none,format=raw,cache=unsafe"
        return ["-drive", drive, "-device", f"nvme,serial={serial},drive={serial}"]

    def _boot(self):
        drives = self._drive("root", "8G", "-d", self.root)
        for number in NODES:
            drives += self._drive(f"node-{number}-1", "2G") + self._drive(f"node-{number}-2", "2G")
        inbound = [f"{node_address(number)}:{port}" for number in NODES for port in (KUBELET_PORT, *NODE_PORTS)]
        forwards = [f"hostfwd=tcp:{address}-{address}" for address in [f"{ROUTER}:{SHELL_PORT}", *inbound]]
        for inner, outer in {6443: self.kubernetes.port, BUCKET_PORT: BUCKET_PORT}.items():
            forwards.append(f"guestfwd=tcp:{OUTSIDE}:{inner}-cmd:socat - TCP:127.0.0.1:{outer}")
        [kernel] = self.root.glob("boot/vmlinuz-*")
        command = [
            *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"),
            # With a thread each, the CPUs would spin on locks whose holders wait for a core of a small machine.
            *("-accel", "tcg,thread=single", "-cpu", "Westmere", "-smp", 8, "-m", "8G", *drives),
            *("-nic", ",".join(["user,model=virtio-net-pci,restrict=on,ipv6=off", *forwards])),
            *("-kernel", kernel, "-append"),
            "root=/dev/nvme0n1 rw init=/usr/local/bin/init console=ttyS0 quiet panic=-1 mitigations=off apparmor=0"
            " transparent_hugepage=never",
        ]
        qemu = self.sandbox.spawn("guest", command)

        def has_booted():
            qemu.assert_running()
            return self.run("echo booted", timeout=5) == "booted\n"

        wait_for("the guest to boot", has_booted, TIMEOUT, ignore=(OSError, AssertionError))

    def run(self, script, timeout=TIMEOUT):
        """Runs a shell script in the guest, outside the nodes, and returns its output."""
        with socket.create_connection((ROUTER, SHELL_PORT), timeout) as shell:
            shell.sendall(f"(set -e\n{script}\n) < /dev/null; printf '\\0%s' $?; exit\n".encode())
            output, _, exit_code = shell.makefile().read().rpartition("\0")
        assert exit_code == "0", f"{script} exited with {exit_code}: {output}"
        return output

    def start_node(self, number, zone):
        """Starts a node that has a 2 GiB volume on each drive, and a 1 GiB volume for a controller."""
        self.run(f"start-node {number} {zone}")
        for name, size in {"drive-1": "2Gi", "drive-2": "2Gi", "metadata": "1Gi"}.items():
            self.kubernetes.create_local_volume(f"node-{number}", f"/mnt/{name}", size)

    def destroy_node(self, number):
        """Ends all processes of a node at once, and disconnects it."""
        self.run(f"ip link delete node-{number}; echo 1 > /sys/fs/cgroup/node-{number}/cgroup.kill")

    def remove_drive(self, number, drive):
        """Removes an NVMe drive from the PCI bus while it is mounted."""
        self.run(f"echo 1 > $(dirname $(grep -l ^node-{number}-{drive} /sys/class/nvme/*/serial))/device/remove")
