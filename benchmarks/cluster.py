"""Emulate a cluster on one machine, with network namespaces as hosts and links of a given bandwidth and latency.

    python benchmarks/cluster.py up --hosts 8 --rate 100mbit --delay 1ms
    python benchmarks/cluster.py run -- python train.py        one process per host; RANK, WORLD_SIZE, ... are set
    python benchmarks/cluster.py link 3 down                   disconnects host 3
    python benchmarks/cluster.py down

Host i is the namespace `do<i>`, with the address 10.77.0.<i+1> on eth0. No traffic leaves the subnet. The script needs
root and iproute2. The links are veth pairs on a bridge, shaped by the kernel. A delay uses the kernel's netem if it is
available, and otherwise a user-space switch (`switch.c`, which needs gcc).
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Annotated, NoReturn

import typer

SUBNET = "10.77.0."
QUEUE = 1 << 20  # queue size of a switch port, in bytes
HOST_QUEUE = 4 << 20  # large, since TCP itself keeps this queue short
UNITS = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "us": 1.0, "ms": 1e3, "s": 1e6}


class ClusterError(RuntimeError):
    """A system command failed, or an argument is invalid."""


def shell(command: str) -> str:
    """Run a command and return its standard output.

    Raises:
        ClusterError: The command failed. The message includes its standard error.
    """
    done = subprocess.run(command.split(), capture_output=True, text=True)
    if done.returncode:
        raise ClusterError(f"{command}: {done.stderr.strip()}")
    return done.stdout


def why_not() -> str | None:
    """Return the reason why this machine cannot create a cluster, or None if it can."""
    if shutil.which("ip") is None or shutil.which("tc") is None:
        return "needs ip and tc (iproute2)"
    probe = f"do-probe-{os.getpid()}"
    try:
        shell(f"ip netns add {probe}")
        shell(f"ip -n {probe} link add eth0 type veth peer name p0")
    except ClusterError as error:
        return f"network namespaces are not allowed here ({error})"
    finally:
        subprocess.run(["ip", "netns", "del", probe], capture_output=True)
    return None


def raise_on_termination() -> None:
    """Make SIGTERM and SIGHUP raise `KeyboardInterrupt`, so that a cluster's `with` block removes it."""
    for end in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(end) != signal.SIG_IGN:  # as under nohup
            signal.signal(end, signal.default_int_handler)


@dataclass(frozen=True)
class Cluster:
    """An emulated cluster, which may or may not be running.

    Args:
        hosts: The number of hosts.
        rate: The bandwidth of each link in bits per second, in each direction. 0 means unlimited.
        delay: The one-way latency in microseconds.
        name: The prefix of the namespaces' names. Clusters with different names are isolated from each other.
        burst: The bytes that an idle link passes at once, if that is more than it carries in 2 ms.
    """

    hosts: int
    rate: int = 0
    delay: float = 0.0
    name: str = "do"
    burst: int = 16384

    @property
    def folder(self) -> Path:
        """The folder that keeps the cluster's state between commands."""
        return Path(tempfile.gettempdir()) / f"cluster-{self.name}"

    def namespace(self, host: int) -> str:
        return f"{self.name}{host}"

    def address(self, host: int) -> str:
        return f"{SUBNET}{host + 1}"

    @classmethod
    def found(cls, name: str = "do") -> Cluster:
        """Return the cluster that a previous command started.

        Raises:
            ClusterError: No cluster with this name is running.
        """
        try:
            return cls(**json.loads((cls(0, name=name).folder / "cluster.json").read_text()))
        except FileNotFoundError:
            raise ClusterError(f"no cluster {name!r} is running; start it with `up`") from None

    def __enter__(self) -> Cluster:
        self.up()
        return self

    def __exit__(self, *_: object) -> None:
        self.down()

    def up(self) -> None:
        """Create the namespaces and links, and remove them again if that fails.

        Raises:
            ClusterError: The cluster is already running, `hosts` is not between 1 and 64, or a system command failed.
        """
        if not 1 <= self.hosts <= 64:
            raise ClusterError(f"hosts must be between 1 and 64, got {self.hosts}")
        self.folder.mkdir(exist_ok=True)
        try:
            with (self.folder / "cluster.json").open("x") as file:
                json.dump(asdict(self), file)
        except FileExistsError:
            raise ClusterError(f"cluster {self.name!r} is already running; remove it with `down` first") from None
        try:
            self._create()
        except BaseException:
            self.down()
            raise

    def _create(self) -> None:
        for host in range(self.hosts):
            shell(f"ip netns add {self.namespace(host)}")
            self._name_hosts(host)
        netem = bool(self.delay) and self._has_netem()
        if self.delay and not netem:
            self._start_switch()
        else:
            self._make_bridge()
        for host in range(self.hosts):
            inside = self.namespace(host)
            shell(f"ip -n {inside} link set eth0 address 02:00:00:00:00:{host + 1:02x}")
            shell(f"ip -n {inside} link set lo up")
            shell(f"ip -n {inside} link set eth0 mtu 1500 txqueuelen 2000 up")
            shell(f"ip -n {inside} addr add {self.address(host)}/24 dev eth0")
            self._limit(inside, "eth0", HOST_QUEUE)
            if netem:
                where = "parent 1:1" if self.rate else "root"
                shell(f"tc -n {inside} qdisc add dev eth0 {where} netem delay {self.delay}us limit 100000")

    def down(self) -> None:
        """Remove the cluster, including the remains of one that failed to start."""
        if (pid := self._switch()) is not None:
            os.kill(pid, signal.SIGTERM)
        names = [line.split()[0] for line in shell("ip netns list").splitlines() if line.strip()]
        for name in names:
            if re.fullmatch(rf"{self.name}(\d+|-bridge|-probe)", name):
                shell(f"ip netns del {name}")
                shutil.rmtree(f"/etc/netns/{name}", ignore_errors=True)
        shutil.rmtree(self.folder, ignore_errors=True)

    def link(self, host: int, up: bool) -> None:
        """Disconnect or reconnect a host's link."""
        shell(f"ip -n {self.namespace(host)} link set eth0 {'up' if up else 'down'}")

    def apply_rate(self) -> None:
        """Give the links of the running cluster this rate. The cluster must have no delay."""
        for host in range(self.hosts):
            self._limit(self.namespace(host), "eth0", HOST_QUEUE)
            self._limit(f"{self.name}-bridge", f"p{host}", QUEUE)

    def environment(self, host: int, port: int = 29500) -> dict[str, str]:
        """Return the variables for torch.distributed's `env://` initialization, with one rank per host."""
        return {
            "RANK": str(host),
            "LOCAL_RANK": "0",
            "WORLD_SIZE": str(self.hosts),
            "MASTER_ADDR": self.address(0),
            "MASTER_PORT": str(port),
            "GLOO_SOCKET_IFNAME": "eth0",
            "OMP_NUM_THREADS": "1",
        }

    def start(
        self, host: int, command: list[str], log: IO[bytes] | None = None, **more: str
    ) -> subprocess.Popen[bytes]:
        """Start a command on a host in a new session, with its output in `log` and `more` environment variables."""
        environment = {**os.environ, **self.environment(host), **more}
        inside = ["ip", "netns", "exec", self.namespace(host)]
        return subprocess.Popen([*inside, *command], env=environment, stdout=log, stderr=log, start_new_session=True)

    def enter(self, host: int) -> None:
        """Move this process to a host, as if `start` had started it. The process must have only one thread."""
        folder = Path.cwd()
        libc = ctypes.CDLL(None, use_errno=True)
        # `ip netns exec` also mounts the host's /sys and /etc/hosts, so join a process that it has set up.
        command = ["ip", "netns", "exec", self.namespace(host), "sh", "-c", "echo; cat"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as resident:
            resident.stdout.readline()
            for kind in ("net", "mnt"):
                with Path(f"/proc/{resident.pid}/ns/{kind}").open("rb") as namespace:
                    if libc.setns(namespace.fileno(), 0):
                        raise ClusterError(f"cannot enter host {host}: {os.strerror(ctypes.get_errno())}")
        os.chdir(folder)
        os.environ.update(self.environment(host))

    def sent(self, host: int) -> int:
        """Return the bytes that a host has sent, including headers, from its network device's counters."""
        text = shell(f"ip -n {self.namespace(host)} -s -j link show eth0")
        return int(json.loads(text)[0]["stats64"]["tx"]["bytes"])

    def _name_hosts(self, host: int) -> None:
        # `ip netns exec` mounts these files over those in /etc, so host names resolve without a DNS query.
        folder = Path("/etc/netns", self.namespace(host))
        folder.mkdir(parents=True, exist_ok=True)
        lines = ["127.0.0.1 localhost", f"{self.address(host)} {os.uname().nodename}"]
        lines += [f"{self.address(other)} {self.namespace(other)}" for other in range(self.hosts)]
        (folder / "hosts").write_text("\n".join(lines) + "\n")
        (folder / "resolv.conf").write_text("")

    def _make_bridge(self) -> None:
        bridge = f"{self.name}-bridge"
        shell(f"ip netns add {bridge}")
        shell(f"ip -n {bridge} link add br0 type bridge")
        shell(f"ip -n {bridge} link set br0 up")
        for host in range(self.hosts):
            shell(f"ip link add eth0 netns {self.namespace(host)} type veth peer name p{host} netns {bridge}")
            shell(f"ip -n {bridge} link set p{host} master br0 up")
            self._limit(bridge, f"p{host}", QUEUE)

    def _limit(self, namespace: str, device: str, queue: int) -> None:
        if self.rate:
            burst = max(self.burst, self.rate // 8 // 500)  # 2 ms keeps the rate accurate with few timer events
            shaper = f"tbf rate {self.rate}bit burst {burst} limit {max(queue, 2 * burst)}"
            shell(f"tc -n {namespace} qdisc replace dev {device} root handle 1: {shaper}")

    def _has_netem(self) -> bool:
        probe = f"{self.name}-probe"
        shell(f"ip netns add {probe}")
        try:
            shell(f"tc -n {probe} qdisc add dev lo root netem delay 1ms")
        except ClusterError:
            return False
        finally:
            shell(f"ip netns del {probe}")
        return True

    def _start_switch(self) -> None:
        program = self.folder / "switch"
        if shutil.which("gcc") is None:
            raise ClusterError("a delay needs the kernel's netem, or gcc to build switch.c, but neither is available")
        shell(f"gcc -O2 -o {program} {Path(__file__).with_name('switch.c')}")
        names = [self.namespace(host) for host in range(self.hosts)]
        command = [str(program), str(self.delay), str(self.rate), str(QUEUE), *names]
        with open(self.folder / "switch.log", "wb") as log:
            switch = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        assert switch.stdout is not None
        if switch.stdout.readline().strip() != b"ready":
            raise ClusterError(f"the switch did not start: {(self.folder / 'switch.log').read_text()}")
        (self.folder / "switch.pid").write_text(str(switch.pid))

    def _switch(self) -> int | None:
        try:
            pid = int((self.folder / "switch.pid").read_text())
            return pid if Path(f"/proc/{pid}/comm").read_text().strip() == "switch" else None
        except (OSError, ValueError):
            return None


def sent_by_this_host() -> int:
    """Return the bytes that the emulated host of this process has sent, including headers."""
    return int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text("ascii"))


def wait_for(processes: list[subprocess.Popen[bytes]], timeout: float) -> list[int]:
    """Wait for the processes and return their exit codes. Those that exceed the timeout are killed and get -9."""
    end = time.monotonic() + timeout
    try:
        for process in processes:
            process.wait(max(0.0, end - time.monotonic()))
    except subprocess.TimeoutExpired:
        pass
    finally:
        for process in processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
    return [process.wait() for process in processes]


def quantity(text: str, field: str, pattern: str) -> float:
    """Parse a rate such as `100mbit` into bits per second, or a delay such as `1ms` into microseconds.

    Raises:
        ClusterError: The text is not `0` and does not match the pattern.
    """
    match = re.fullmatch(pattern, text)
    if text == "0" or match is None:
        if text != "0":
            raise ClusterError(f"{field} must be 0 or a number with a unit, such as 100mbit or 1ms, got {text!r}")
        return 0.0
    return float(match[1]) * UNITS[match[2]]


app = typer.Typer(help=(__doc__ or "").splitlines()[0], no_args_is_help=True)
Name = Annotated[str, typer.Option(help="the cluster's name, to run several at once")]


@app.command()
def up(hosts: int = 8, rate: str = "0", delay: str = "0", name: Name = "do") -> None:
    """Start a cluster. The delay is the one-way latency."""
    bits = int(quantity(rate, "rate", r"([\d.]+)([kmg]?)bit"))
    Cluster(hosts, bits, quantity(delay, "delay", r"([\d.]+)(us|ms|s)"), name).up()


@app.command()
def run(command: list[str], timeout: float = 300.0, name: Name = "do") -> None:
    """Run a command on every host, and print the elapsed seconds and each host's exit code and bytes sent."""
    cluster = Cluster.found(name)
    before = [cluster.sent(host) for host in range(cluster.hosts)]
    began = time.monotonic()
    codes = wait_for([cluster.start(host, command) for host in range(cluster.hosts)], timeout)
    seconds = round(time.monotonic() - began, 2)
    sent = [cluster.sent(host) - was for host, was in enumerate(before)]
    print(json.dumps({"seconds": seconds, "exit": codes, "sent": sent}))
    raise typer.Exit(int(any(codes)))


@app.command()
def link(host: int, state: str, name: Name = "do") -> None:
    """Disconnect a host's link (down) or reconnect it (up)."""
    if state not in ("up", "down"):
        raise ClusterError(f"state must be 'up' or 'down', got {state!r}")
    Cluster.found(name).link(host, state == "up")


@app.command()
def down(name: Name = "do") -> None:
    """Remove the cluster."""
    Cluster(0, name=name).down()


def main() -> NoReturn:
    try:
        app()
    except ClusterError as error:
        sys.exit(str(error))
    raise AssertionError("typer exits by itself")


if __name__ == "__main__":
    main()
