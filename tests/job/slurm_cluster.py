"""A real SLURM with a login node and two compute nodes, on which an ordinary user runs jobs. It needs root.

Each machine has its own network, host name, boot id, processes and temporary folders. No route leads out, and no cgroup
is touched. A machine ends when its standard input is closed, so none outlives the tests.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from tests.job.runs import ROOT
from tests.job.waiting import wait_for

INSTALL = "apt-get install --no-install-recommends slurmctld slurmd slurm-client munge iproute2"
NODES = ("n1", "n2")

_NUMBERS = {"login": 10, "n1": 1, "n2": 2}  # the last part of each address
_USER = pwd.getpwnam("nobody")
_PATH = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
_UNSHARE = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]

# linuxproc signals every process of a job, which is harder on it than the signals under cgroups.
_SLURM_CONF = """
ClusterName=test
SlurmctldHost=login
StateSaveLocation=/run/state
SlurmdSpoolDir=/run/spool
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
GresTypes=gpu
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
ReturnToService=2
# These shorten the minutes until a node counts as dead, and until a requeued job starts.
SlurmdTimeout=40
AuthInfo=cred_expire=15
SchedulerParameters=sched_interval=2
NodeName=n[1-2] CPUs=16 RealMemory=8000 Gres=gpu:4
PartitionName=usual Nodes=ALL Default=YES PriorityTier=1
PartitionName=urgent Nodes=ALL PriorityTier=2
"""

# Its arguments are the machine's name, the shared folder, and the folders that the user must be able to read.
_BOOT = """
hostname "$1"
shared=$2
shift
mount -t tmpfs -o mode=755 run /run
for path; do mkdir -p "/run/kept$path"; mount --bind "$path" "/run/kept$path"; done
for path in /tmp /dev/shm /root /home; do mount -t tmpfs empty "$path"; done
for path; do
    mkdir -p "$path"
    if [ "$path" = "$shared" ]; then mode=rw; else mode=ro; fi
    mount --bind -o $mode "/run/kept$path" "$path"
done

mount --bind "$shared/hosts" /etc/hosts
if [ -e /etc/resolv.conf ]; then mount --bind /dev/null /etc/resolv.conf; fi
cat /proc/sys/kernel/random/uuid > /run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
for number in 0 1 2 3; do mknod -m 666 /run/gpu$number c 1 3; done
ip link set lo up

mkdir /run/munge /run/state /run/spool
install -m 600 "$shared/munge.key" /run/munge/key
munged --force --key-file=/run/munge/key --log-file=/run/munge/log --seed-file=/run/munge/seed
echo up
read -r _
"""


def why_unavailable() -> str:
    """Returns what this machine lacks for such a cluster, or ""."""
    if not all(shutil.which(name, path=_PATH) for name in ("slurmctld", "slurmd", "sbatch", "munged", "ip")):
        return f"needs SLURM: {INSTALL}"
    if os.geteuid() != 0 or subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode:
        return "needs root, with the right to create namespaces"
    return ""


class SlurmCluster:
    """All machines share `folder`, which holds the user's `home`."""

    def __init__(self, folder: Path) -> None:
        self.home = folder / "home"
        self._folder = folder
        self._machines: dict[str, subprocess.Popen[str]] = {}
        self._environment = {
            "PATH": _PATH,
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
            "SLURM_CONF": str(folder / "slurm.conf"),
            "PYTHONPATH": str(ROOT),
            "RAY_USAGE_STATS_ENABLED": "0",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

        folder.chmod(0o755)
        self.home.mkdir()
        os.chown(self.home, _USER.pw_uid, _USER.pw_gid)
        (self.home / "ray_bootstrap_config.yaml").write_text("{}")  # otherwise Ray asks for a cloud's metadata

        hosts = [f"10.77.0.{number} {name}\n" for name, number in _NUMBERS.items()]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *hosts]))
        (folder / "munge.key").write_bytes(secrets.token_bytes(128))
        (folder / "slurm.conf").write_text(_SLURM_CONF.format(folder=folder))
        (folder / "gres.conf").write_text("Name=gpu File=/run/gpu[0-3]\n")
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused; that of v2 would need systemd

    def run(self, *command: str) -> str:
        """Runs a command as the user on the login node, and returns its output."""
        as_user = ["setpriv", f"--reuid={_USER.pw_uid}", f"--regid={_USER.pw_gid}", "--clear-groups"]
        return self.run_as_root("login", *as_user, "env", "-C", str(self.home), *command)

    def user_commands(self, name: str) -> list[str]:
        """Returns the command lines of the user's processes on a machine."""
        lines = self.run_as_root(name, "ps", "-eww", "-o", "uid=,args=").splitlines()
        return [command for uid, command in (line.split(maxsplit=1) for line in lines) if int(uid) == _USER.pw_uid]

    def boot_missing_machines(self) -> None:
        """Returns when both nodes are idle."""
        for name in _NUMBERS:
            if name not in self._machines:
                self._boot(name)
        wait_for(
            lambda: self.run("sinfo", "--noheader", "--partition=usual", "--format=%t %D") == "idle 2",
            within_s=60.0,
            what=lambda: self.run("sinfo"),
        )

    def crash(self, name: str) -> None:
        """Cuts the node's link first, so that no connection is closed, as after a loss of power."""
        self.run_as_root("login", "ip", "link", "delete", name)
        self._machines.pop(name).communicate()

    def close(self) -> None:
        for machine in self._machines.values():
            machine.communicate()

    def _boot(self, name: str) -> None:
        visible = map(str, [self._folder, ROOT, Path(sys.prefix).resolve(), sys.base_prefix])
        command = [*_UNSHARE, "bash", "-ec", _BOOT, "boot", name, *visible]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._machines[name] = machine = subprocess.Popen(command, env=self._environment, text=True, **pipes)
        assert machine.stdout.readline() == "up\n"

        number = _NUMBERS[name]
        if name == "login":
            self.run_as_root(name, "ip", "link", "add", "eth0", "type", "bridge")
        else:
            cable = f"ip link add {name} up master eth0 type veth peer eth0 netns {self._init_pid(name)}"
            enter = ["nsenter", f"--target={self._init_pid('login')}", "--net"]
            subprocess.run([*enter, *cable.split()], env=self._environment, check=True)
        self.run_as_root(name, "ip", "link", "set", "eth0", "address", f"02:00:00:00:00:{number:02x}", "up")
        self.run_as_root(name, "ip", "address", "add", f"10.77.0.{number}/24", "dev", "eth0")
        self.run_as_root(name, "slurmctld" if name == "login" else "slurmd")

    def _init_pid(self, name: str) -> int:
        return psutil.Process(self._machines[name].pid).children()[0].pid

    def run_as_root(self, name: str, *command: str) -> str:
        enter = ["nsenter", f"--target={self._init_pid(name)}", "--net", "--uts", "--mount", "--pid"]
        done = subprocess.run([*enter, *command], env=self._environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done
        return done.stdout.strip()


@contextlib.contextmanager
def start_slurm(folder: Path) -> Iterator[SlurmCluster]:
    with contextlib.closing(SlurmCluster(folder)) as cluster:
        cluster.boot_missing_machines()
        yield cluster
