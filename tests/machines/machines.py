"""Debian machines in systemd-nspawn, on one bridge. Only for the namespaces of run.sh.

Machine N has the addresses 10.0.0.N and fd00::N, and the name nodeN.test. Its user `admin` may use sudo, and log in to
the others with ssh.
"""

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

SYSTEM = Path(os.environ["SYSTEM"])
WORK = Path(os.environ["WORK"])
PATIENCE_SECONDS = 120
NUMBERS = range(1, 10)

NETWORK = """[Match]
Name=host0
[Network]
Address=10.0.0.{number}/24
Address=fd00::{number}/64
LinkLocalAddressing=no
IPv6AcceptRA=no
"""
# These run once, in a layer that all machines share.
CUSTOMISE = """
useradd --create-home --shell /bin/bash admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/yes
runuser -u admin -- sh -c 'cd ~admin; mkdir -m 700 .ssh; ssh-keygen -q -t ed25519 -N "" -f .ssh/id_ed25519; cp .ssh/*.pub .ssh/authorized_keys'
printf 'StrictHostKeyChecking no\\nLogLevel error\\n' >/etc/ssh/ssh_config.d/test.conf
mount -t proc proc /proc
systemctl --quiet enable systemd-networkd systemd-networkd-wait-online
systemctl --quiet mask console-getty systemd-firstboot apt-daily.timer apt-daily-upgrade.timer fstrim.timer
rm -rf /var/lib/apt/lists/*Packages /var/lib/dbus/machine-id
: >/etc/machine-id
"""


def run(*command):
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def mount_layer(folder, lower):
    """Returns a writable view of the folders in `lower`, whose changes lie in `folder`."""
    for name in ("root", "upper", "work"):
        (folder / name).mkdir()
    options = f"lowerdir={lower},upperdir={folder}/upper,workdir={folder}/work"
    run("mount", "-t", "overlay", "-o", options, "machine", folder / "root")
    return folder / "root"


def prepare():
    """Sets up the namespaces, and returns the layers of a new machine."""
    assert os.getpid() == 1, "use run.sh"
    run("mount", "-t", "sysfs", "sys", "/sys")
    run("mount", "-t", "cgroup2", "cgroup", "/sys/fs/cgroup")
    run("mount", "-t", "tmpfs", "run", "/run")
    run("ip", "link", "add", "lan", "up", "type", "bridge")
    folder = Path(tempfile.mkdtemp(dir=WORK))
    root = mount_layer(folder, SYSTEM)
    run("unshare", "--mount", "chroot", root, "sh", "-ec", CUSTOMISE)
    run("umount", root)
    return f"{folder}/upper:{SYSTEM}"


def wait_until(look, what):
    end = time.monotonic() + PATIENCE_SECONDS
    while not (found := look()):
        assert time.monotonic() < end, f"this didn't happen in time: {what()}"
        time.sleep(0.2)
    return found


class Machine:
    def __init__(self, layers, number):
        self.number = number
        self.folder = Path(tempfile.mkdtemp(dir=WORK))
        self.root = mount_layer(self.folder, layers)
        # systemd 257 maps the IDs of a unit's files, which an overlay can't do.
        run("cp", "-a", self.root / "var/lib", self.folder / "lib")
        (self.root / "etc/hostname").write_text(f"node{number}\n")
        # As Debian's installer does, the machine's own name gets a loopback address.
        address = {other: "127.0.1.1" if other == number else f"10.0.0.{other}" for other in NUMBERS}
        hosts = "".join(f"{address[other]} node{other}.test node{other}\n" for other in NUMBERS)
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        (self.root / "etc/systemd/network/10-host0.network").write_text(NETWORK.format(number=number))
        self.process = None

    def boot(self):
        cgroup = Path(tempfile.mkdtemp(dir="/sys/fs/cgroup"))
        cgroup.chmod(0o755)
        command = ["sh", "-c", f'echo 0 >{cgroup}/cgroup.procs && exec "$@"', "sh", "systemd-nspawn", "--boot"]
        command += [f"--directory={self.root}", f"--bind={self.folder}/lib:/var/lib", "--network-bridge=lan"]
        command += [f"--machine=n{self.number}-{cgroup.name[-6:].replace('_', 'x')}", "--keep-unit", "--register=no"]
        command += ["--link-journal=no", "--resolv-conf=off", "--console=read-only", "--system-call-filter=@known"]
        with (self.folder / "console").open("w") as console:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=console, stderr=console)

    def wait_for_boot(self):
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")

        def find_systemd():
            assert self.process.poll() is None, (self.folder / "console").read_text()
            names = {child: Path(f"/proc/{child}/comm") for child in children.read_text().split()}
            return next(
                (child for child, name in names.items() if name.exists() and name.read_text() == "systemd\n"), 0
            )

        self.init = wait_until(find_systemd, (self.folder / "console").read_text)
        self.wait_for("systemctl is-active multi-user.target && ip address show host0 | grep 'inet 10'")

    def halt(self):
        self.process.terminate()
        self.process.wait(PATIENCE_SECONDS)

    def reboot(self):
        self.halt()
        self.boot()
        self.wait_for_boot()

    def remove(self):
        if self.process.poll() is None:
            os.kill(int(self.init), 9)
            self.process.wait()
        run("umount", self.root)
        shutil.rmtree(self.folder)

    def give(self, file):
        """Puts a file into the home directory, in place of any package there."""
        home = self.root / "home/admin"
        for package in home.glob("*.deb"):
            package.unlink()
        shutil.copy(file, home)

    def spawn(self, commands):
        """Starts a shell as `admin`, in its home directory."""
        shell = ["runuser", "-u", "admin", "--", "env", "-C", "/home/admin", "bash", "-ec", commands]
        return subprocess.Popen(
            ["nsenter", f"--target={self.init}", "--mount", "--uts", "--ipc", "--net", "--pid", *shell],
            env={"PATH": "/usr/sbin:/usr/bin"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def attempt(self, commands):
        """Returns whether the commands have succeeded, and what they have printed."""
        shell = self.spawn(commands)
        printed, _ = shell.communicate(timeout=PATIENCE_SECONDS)
        return shell.returncode == 0, printed.strip()

    def sh(self, commands):
        is_done, printed = self.attempt(commands)
        assert is_done, f"{commands}\n{printed}\n{self.log()}"
        return printed

    def refused(self, commands):
        is_done, printed = self.attempt(commands)
        assert not is_done, f"this has succeeded: {commands}\n{printed}"
        return printed

    def wait_for(self, commands):
        wait_until(lambda: self.attempt(commands)[0], lambda: f"{commands}\n{self.attempt(commands)[1]}\n{self.log()}")

    def log(self):
        return self.attempt("sudo journalctl --unit 'tailwater*' --lines=20 --output=cat")[1]
