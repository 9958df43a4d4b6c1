"""Installs and upgrades the units and the Debian package under a real systemd, on a new machine for each test.

The folder 0.3.0 has that release's units and scripts. Earlier releases use the same users and paths.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from dataclasses import replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
sys.path.insert(0, str(ROOT / "scripts/dist"))

import archives
import debian

PATIENCE_SECONDS = 120
UNITS = ("tailwater", "tailwater-fanout")
MEMBER, FANOUT = UNITS
OLD = "/var/lib/private/tailwater"
FANOUT_SETTINGS = """
TAILWATER_UPSTREAM=http://127.0.0.1:2380
TAILWATER_LISTEN_CLIENT_URLS=http://127.0.0.1:3379
TAILWATER_ADVERTISE_CLIENT_URLS=http://127.0.0.1:3379
TAILWATER_ARCHIVE=file:///var/backup
TAILWATER_ARCHIVE_KEY_FILE=/etc/tailwater/archive.key
"""


def package(sources, version, change_unit=lambda text: text):
    """Packs deploy/ of `sources`, with a link in place of the program."""
    os.chdir(sources)
    papers = []
    for path in sorted(Path("deploy/systemd").iterdir()):
        papers.append(replace(archives.read(path, str(path)), content=change_unit(path.read_bytes())))
    program = archives.Entry("tailwater", link="/run/program", mode=0o777)
    return debian.package(program, [], [], papers, version, "all", 0)


def with_packaged_user(unit):
    return unit.replace(b"DynamicUser=yes\n", b"DynamicUser=yes\nUser=tailwater\n")


def setUpModule():
    global FILES
    FILES = Path(tempfile.mkdtemp())
    unittest.addModuleCleanup(shutil.rmtree, FILES)
    for release in ("old", "new"):
        for folder in ("deploy/debian", "deploy/systemd"):
            shutil.copytree(ROOT / folder, FILES / release / folder)
    for path in (HERE / "0.3.0").iterdir():
        shutil.copy(path, FILES / "old/deploy" / ("systemd" if path.suffix == ".service" else "debian"))
    (FILES / "old/deploy/systemd/tailwater.preset").unlink()
    (FILES / "old.deb").write_bytes(package(FILES / "old", "0.3.0", with_packaged_user))
    (FILES / "new.deb").write_bytes(package(FILES / "new", "99"))
    os.chdir(ROOT)


def manual(page, text):
    """The commands of a page of the manual that contain this text."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/operating" / page).read_text(), re.DOTALL)
    return next(block for block in blocks if text in block)


class Machine(unittest.TestCase):
    def setUp(self):
        command = [HERE / "machine.sh", FILES, os.environ["TAILWATER_BIN"]]
        machine = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.addCleanup(machine.communicate)
        outer = machine.stdout.readline().strip()
        children = Path(f"/proc/{outer}/task/{outer}/children")
        self.init = self.wait_until(lambda: children.read_text().strip())
        # Until then, commands would see this machine's files.
        self.wait_until(lambda: Path(f"/proc/{self.init}/comm").read_text() == "systemd\n")
        self.wait_for("systemctl is-active multi-user.target")

    def wait_until(self, look):
        end = time.monotonic() + PATIENCE_SECONDS
        while not (found := look()):
            if time.monotonic() > end:
                self.fail(f"it didn't happen in time\n{self.logs()}")
            time.sleep(0.05)
        return found

    def wait_for(self, commands):
        self.wait_until(lambda: self.attempt(commands).returncode == 0)

    def attempt(self, commands):
        return subprocess.run(
            ["nsenter", f"--target={self.init}", "--all", "bash", "-ec", 'sudo() { "$@"; }\n' + commands],
            env={"PATH": "/usr/sbin:/usr/bin"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )

    def sh(self, commands):
        done = self.attempt(commands)
        if done.returncode:
            self.fail(f"{commands}\n{done.stdout}{done.stderr}\n{self.logs()}")
        return done.stdout.strip()

    def logs(self):
        return self.attempt("tail -n 20 /dev/console /run/units.log").stdout

    def install(self, release):
        self.sh(f"dpkg --force-depends --install /run/files/{release}.deb")

    def copy_unit(self, release, unit=MEMBER):
        self.sh(f"""ln -sf /run/program /usr/bin/tailwater
            cp /run/files/{release}/deploy/systemd/{unit}.service /etc/systemd/system/
            install -D -t /usr/lib/tailwater /run/files/new/deploy/systemd/adopt-data.sh
            systemctl daemon-reload""")

    def show(self, unit, name):
        return self.sh(f"systemctl show --value --property={name} {unit}")

    def enabled(self):
        return [unit for unit in UNITS if self.show(unit, "UnitFileState") == "enabled"]

    def start_with_a_key(self):
        self.sh("systemctl start tailwater; tailwater put greeting hello")

    def assert_has_the_key(self):
        self.wait_for("systemctl is-active tailwater")
        self.assertEqual(self.sh("tailwater get greeting --print-value-only"), "hello")

    def set_up_fanout(self, key_group, archive_owner):
        drop_in = "/etc/systemd/system/tailwater-fanout.service.d/archive.conf"
        self.sh(f"""printf %064d 1 | install -D -m 640 -g {key_group} /dev/stdin /etc/tailwater/archive.key
            install -d -m 700 -o {archive_owner} /var/backup
            printf '[Service]\\nReadWritePaths=/var/backup\\n' | install -D -m 644 /dev/stdin {drop_in}
            echo '{FANOUT_SETTINGS}' >/etc/tailwater/fanout.env
            systemctl daemon-reload""")

    def assert_fanout_uses_its_files(self):
        self.sh("systemctl start tailwater; systemctl start tailwater-fanout")
        process = self.show(FANOUT, "MainPID")
        self.assertEqual(self.sh(f"stat -c %u /proc/{process}"), self.sh("stat -c %u /var/backup"))
        self.sh(f"nsenter --target={process} --mount test -w /var/backup")


class NewInstall(Machine):
    def test_nothing_is_enabled_or_started_and_both_users_have_the_id_of_the_manual(self):
        self.install("new")
        self.assertEqual(self.enabled(), [])
        self.sh("systemctl restart multi-user.target; test ! -e /var/lib/tailwater")
        self.assertEqual([self.sh(f"id -u {unit}") for unit in UNITS], ["2379", "2379"])
        self.assertEqual(self.sh("systemd-analyze verify --man=no tailwater.service tailwater-fanout.service 2>&1"), "")

    def test_fanout_reads_the_keys_of_the_manual(self):
        self.install("new")
        self.set_up_fanout(FANOUT, FANOUT)
        self.sh("echo TAILWATER_AUDIT_LOG=audit.log >>/etc/tailwater/fanout.env")
        self.assert_fanout_uses_its_files()

    def test_member_runs_on_a_disk_of_its_own_with_an_audit_log_and_is_restored_by_the_manual(self):
        self.install("new")
        self.sh("""mkdir /var/lib/tailwater; mount -t tmpfs disk /var/lib/tailwater
            echo TAILWATER_AUDIT_LOG=audit.log >>/etc/tailwater/tailwater.env
            echo TAILWATER_AUDIT_LEVEL=writes >>/etc/tailwater/tailwater.env""")
        self.start_with_a_key()
        self.wait_for("grep greeting /var/lib/tailwater/audit.log")
        self.sh("tailwater snapshot save /tmp/saved.db; tailwater put greeting later")
        self.sh(manual("installing.md", "tailwater.old"))
        self.sh("""test -f /var/lib/tailwater.old.*/IDENTITY
            tailwater snapshot restore /tmp/saved.db --data-dir=/var/lib/tailwater
            systemctl start tailwater""")
        self.assert_has_the_key()

    def test_member_whose_disk_is_missing_founds_nothing_unless_it_was_emptied_by_the_manual(self):
        self.install("new")
        self.start_with_a_key()
        self.sh("systemctl stop tailwater; mv /var/lib/tailwater /var/disk; systemctl start --no-block tailwater")
        self.wait_for("grep 'has served before' /run/units.log")
        self.sh("""systemctl stop tailwater; systemctl reset-failed
            mount --bind /var/disk /var/lib/tailwater; systemctl start tailwater""")
        self.assert_has_the_key()
        self.sh(manual("installing.md", "tailwater.old") + "systemctl start tailwater")
        self.assertEqual(self.sh("tailwater get greeting"), "")

    def test_services_come_back_after_sighup(self):
        self.install("new")
        self.set_up_fanout(FANOUT, FANOUT)
        self.start_with_a_key()
        self.sh("systemctl start tailwater-fanout")
        for unit in (FANOUT, MEMBER):
            self.sh(f"kill -HUP {self.show(unit, 'MainPID')}")
            self.wait_for(f"systemctl show --property=NRestarts {unit} | grep =1; systemctl is-active {unit}")
        self.assert_has_the_key()

    def test_member_with_a_wal_dir_is_emptied_and_restored_by_the_manual(self):
        self.install("new")
        self.sh("echo TAILWATER_WAL_DIR=/var/lib/tailwater/wal >>/etc/tailwater/tailwater.env")
        self.start_with_a_key()
        self.sh("tailwater snapshot save /tmp/saved.db; tailwater put greeting later")
        self.sh(manual("installing.md", "tailwater.old"))
        self.sh("tailwater snapshot export /var/lib/tailwater.old.* /tmp/old.db")
        self.sh("tailwater snapshot restore /tmp/saved.db --data-dir=/var/lib/tailwater; systemctl start tailwater")
        self.assert_has_the_key()

    def test_moved_data_is_found_and_etcds_directory_is_not(self):
        self.install("new")
        self.sh("echo ETCD_DATA_DIR=/var/lib/etcd >>/etc/tailwater/tailwater.env")
        self.start_with_a_key()
        self.sh(manual("installing.md", "data.conf").replace("/mnt/", "/var/"))
        self.assert_has_the_key()
        self.sh("sed -i /^TAILWATER_DATA_DIR/d /etc/tailwater/tailwater.env; systemctl restart tailwater")
        self.assert_has_the_key()
        self.assertIn("has run in /var/data", self.sh("tailwater status"))

    def test_daemon_args_without_guards_stop_a_new_move_but_not_a_member_that_has_run(self):
        self.install("new")
        self.start_with_a_key()
        self.sh("""tailwater snapshot save /tmp/saved.db
            echo 'DAEMON_ARGS="--max-txn-ops=500"' >>/etc/tailwater/tailwater.env
            systemctl restart tailwater""")
        self.assertIn("ETCD_MAX_TXN_OPS for --max-txn-ops", self.sh("tailwater status"))
        self.sh(manual("installing.md", "tailwater.old"))
        self.sh("tailwater snapshot restore /tmp/saved.db --data-dir=/var/lib/tailwater; : >/run/units.log")
        self.sh("systemctl start --no-block tailwater")
        self.wait_for("grep 'error: .*DAEMON_ARGS' /run/units.log")
        self.sh(
            "sed -i /^DAEMON_ARGS/d /etc/tailwater/tailwater.env; systemctl reset-failed; systemctl start tailwater"
        )
        self.assert_has_the_key()

    def test_no_unit_starts_without_a_guard_that_its_file_asks_for(self):
        self.install("new")
        self.start_with_a_key()
        for unit, file in (MEMBER, "tailwater.env"), (FANOUT, "fanout.env"):
            for line in "DAEMON_ARGS=--client-cert-auth", "export ETCD_CLIENT_CERT_AUTH=true":
                self.sh(f"echo '{line}' >/etc/tailwater/{file}; : >/run/units.log")
                self.assertNotEqual(self.attempt(f"systemctl restart {unit}").returncode, 0)
                self.wait_for("grep 'error: a setting for .* has no effect' /run/units.log")
                self.sh(f"systemctl stop {unit}; systemctl reset-failed")

    def test_root_may_not_write_into_the_archive_of_a_node(self):
        self.sh("install -d -o nobody /var/backup/lives")
        refused = self.attempt("/run/program archive base --archive=file:///var/backup")
        self.assertIn("sudo -u '#65534'", refused.stderr)


class Bundle(Machine):
    def setUp(self):
        super().setUp()
        self.install("new")
        self.sh("tailwater bundle create /var/cluster m1=127.0.0.1")

    def test_renewal_keeps_the_settings_and_the_process(self):
        self.assertIn("m1 serves.", self.sh("umask 077; tailwater bundle install - </var/cluster/m1.bundle"))
        self.assertEqual(self.enabled(), [MEMBER])
        self.assertEqual(self.sh("stat -c %a:%u /etc/tailwater/pki/*.key").split(), ["600:2379"] * 2)
        self.assertEqual(self.sh("tail -n 1 /etc/tailwater/tailwater.env"), "TAILWATER_INITIAL_CLUSTER_STATE=existing")
        process, certificate = self.show(MEMBER, "MainPID"), self.sh("cat /etc/tailwater/pki/server.crt")
        printed = self.sh("""sed -i s/8GiB/9GiB/ /etc/tailwater/tailwater.env
            cp /var/cluster/m1.bundle /var/first.bundle
            # Certificates have their dates in whole seconds.
            made() { openssl x509 -noout -startdate -in /var/cluster/root.crt; }
            first=$(made)
            until [ "$(made)" != "$first" ]; do tailwater bundle renew /var/cluster; done
            tailwater bundle renew /var/cluster
            tailwater bundle install /var/cluster/m1.bundle
            source /var/cluster/client.env
            tailwater put greeting hello
            grep 9GiB /etc/tailwater/tailwater.env""")
        self.assertIn("differs in TAILWATER_QUOTA_BACKEND_BYTES.", printed)
        self.assertEqual(self.show(MEMBER, "MainPID"), process)
        self.assertNotEqual(self.sh("cat /etc/tailwater/pki/server.crt"), certificate)
        self.assertIn("newer certificates", self.attempt("tailwater bundle install /var/first.bundle").stderr)

    def test_corrected_bundle_repairs_a_node_that_has_never_served(self):
        self.sh("sed '/^TAILWATER_NAME=/a TAILWATER_WAL_DIR=/usr/wal' /var/cluster/m1.bundle >/var/wrong.bundle")
        for _ in range(2):
            self.assertIn("failed to start", self.attempt("tailwater bundle install /var/wrong.bundle").stderr)
        self.assertIn("m1 serves.", self.sh("tailwater bundle install /var/cluster/m1.bundle"))

    def test_member_that_has_served_founds_nothing_with_its_first_bundle(self):
        self.sh("tailwater bundle install /var/cluster/m1.bundle")
        self.sh(manual("installing.md", "tailwater.old") + "rm /etc/tailwater/tailwater.env")
        self.attempt("timeout 2 tailwater bundle install /var/cluster/m1.bundle")
        self.sh("grep STATE=existing /etc/tailwater/tailwater.env; test ! -e /var/lib/tailwater/IDENTITY")

    def test_bundle_of_another_node_or_cluster_changes_nothing(self):
        self.sh("""tailwater bundle install /var/cluster/m1.bundle
            tailwater bundle create /var/cluster m2=127.0.0.2 --fanout f1=127.0.0.3 m1=127.0.0.4
            tailwater bundle create /var/other m1=127.0.0.1
            cp -a /etc/tailwater /var/before""")
        for bundle, reason in {
            "other/m1": "belongs to another cluster",
            "cluster/m1": "To change the address",
            "cluster/m2": 'this machine is "m1"',
            "cluster/f1": "the settings of a member",
        }.items():
            self.assertIn(reason, self.attempt(f"tailwater bundle install /var/{bundle}.bundle").stderr)
        self.sh("diff -r /var/before /etc/tailwater")

    def test_kept_data_is_recognised_and_nobody_is_told_to_empty_it(self):
        self.sh("""tailwater bundle install /var/cluster/m1.bundle
            source /var/cluster/client.env
            tailwater put greeting hello
            tailwater bundle create /var/cluster m2=127.0.0.2
            tailwater bundle create /var/other m1=127.0.0.1""")
        self.sh(manual("bundles.md", "tailwater.old"))
        for bundle, reason in {"other/m1": "may belong to another cluster", "cluster/m2": "the data of m1"}.items():
            refused = self.attempt(f"tailwater bundle install /var/{bundle}.bundle").stderr
            self.assertRegex(refused, f"{reason}.*To keep the data")
        self.assertIn("m1 serves.", self.sh("tailwater bundle install /var/cluster/m1.bundle"))
        self.assertIn(
            "hello", self.sh("source /var/cluster/client.env; tailwater get greeting --endpoints=127.0.0.1:2379")
        )

    def test_data_that_is_not_recognised_can_be_kept(self):
        self.sh("tailwater bundle install /var/cluster/m1.bundle; sed -i 's/TOKEN=.*/TOKEN=b/' /var/cluster/m1.bundle")
        self.sh(manual("bundles.md", "tailwater.old"))
        self.assertIn("To keep the data", self.attempt("tailwater bundle install /var/cluster/m1.bundle").stderr)
        steps = manual("bundles.md", "install -D").replace("ssh 10.0.0.1 ", "")
        self.assertIn("m1 serves.", self.sh(f"cd /var\n{steps}"))

    def test_systemd_reads_edited_values_as_the_install_does(self):
        self.sh(r"""cat >/var/lines <<'END'
# A comment that ends with a backslash \
A="it's \"\\\$1 # b"
B='c\d $E'
C = f,\
g
END
            sed -i '/^TAILWATER_NAME=/r /var/lines' /var/cluster/m1.bundle
            tailwater bundle install /var/cluster/m1.bundle""")
        variables = self.sh(f"grep -z '^[ABC]=' /proc/{self.show(MEMBER, 'MainPID')}/environ")
        self.assertEqual(variables.split("\0"), [r"""A=it's "\$1 # b""", r"B=c\d $E", "C=f,g", ""])

    def test_mistake_in_unused_settings_holds_up_no_renewal(self):
        printed = self.sh("""tailwater bundle install /var/cluster/m1.bundle
            sed -i '/^TAILWATER_NAME=/a AUDIT_LOG=stdout' /var/cluster/m1.bundle
            tailwater bundle renew /var/cluster
            tailwater bundle install /var/cluster/m1.bundle 2>&1""")
        self.assertRegex(printed, "(?s)warning: .*line 7: AUDIT_LOG.*needs no restart")

    def test_guard_that_the_node_does_not_take_fails_the_install(self):
        self.sh("""tailwater bundle install /var/cluster/m1.bundle
            sed -i '/^TAILWATER_NAME=/a TAILWATER_PEER_CERT_ALLOWED_CN=m1' /var/cluster/m1.bundle""")
        done = self.attempt("tailwater bundle install /var/cluster/m1.bundle")
        self.assertEqual(done.returncode, 1)
        self.assertIn("Add TAILWATER_PEER_CERT_ALLOWED_CN to /etc/tailwater/tailwater.env", done.stderr)


class BundleBesideOtherMembers(Machine):
    """The unit runs m1, and m2 and m3 run beside it."""

    CLIENT = "source /var/cluster/client.env; export ETCDCTL_ENDPOINTS=https://127.0.0.2:2379\n"
    INSTALL = "tailwater bundle install /var/cluster/m1.bundle"

    def setUp(self):
        super().setUp()
        self.install("new")
        self.sh(r"""cd /var
            tailwater bundle create cluster m1=127.0.0.1 m2=127.0.0.2 m3=127.0.0.3
            # All connect from 127.0.0.1. With slow ticks, a learner stays one long enough to be seen.
            for line in PEER_SKIP_CLIENT_SAN_VERIFICATION=true HEARTBEAT_INTERVAL=400 ELECTION_TIMEOUT=2000; do
              sed -i "/^TAILWATER_NAME=/a TAILWATER_$line" cluster/*.bundle
            done
            for name in m2 m3; do
              mkdir $name
              awk -v to=$name/ '/^==>/ { file = to $2; next } file { print >file }' cluster/$name.bundle
              sed -i "s,/etc/tailwater/pki,/var/$name," $name/tailwater.env
              systemd-run -p EnvironmentFile=/var/$name/tailwater.env tailwater serve --data-dir=/var/$name/data
            done""")
        self.sh(f"{self.INSTALL}; systemctl start tailwater")

    def lose_the_machine(self):
        self.sh(
            "systemctl stop tailwater; rm -r /etc/tailwater /var/lib/tailwater; tailwater bundle renew /var/cluster"
        )

    def assert_data_is_recognised(self):
        self.assertIn("Kept the data", self.sh(f"systemctl stop tailwater; rm -r /etc/tailwater; {self.INSTALL}"))

    def test_member_that_replaces_itself_serves_only_once_it_votes(self):
        self.lose_the_machine()
        printed = self.sh(f"{self.CLIENT}{self.INSTALL}; tailwater member list")
        self.assertRegex(printed, r"(?s)m1 serves\..*, m1, [^\n]*, false")
        self.assert_data_is_recognised()

    def test_added_learner_is_called_one(self):
        self.wait_for(f"{self.CLIENT}tailwater member remove $(tailwater member list | grep m1, | cut -d, -f1)")
        self.lose_the_machine()
        self.wait_for(f"{self.CLIENT}tailwater member add m1 --learner --peer-urls=https://127.0.0.1:2380")
        for _ in range(2):
            self.assertIn("m1 is a learner", self.sh(self.INSTALL))
        self.assert_data_is_recognised()


class PackageUpgrade(Machine):
    def upgrade(self):
        self.sh("dpkg --force-depends --force-confold --install /run/files/new.deb")

    def test_enabled_member_stays_enabled_and_keeps_its_data(self):
        self.install("old")
        self.start_with_a_key()
        self.upgrade()
        self.assertEqual(self.enabled(), [MEMBER])
        self.assert_has_the_key()
        self.sh(f"test ! -e {OLD}; test ! -L /var/lib/tailwater")

        self.install("old")
        self.assert_has_the_key()
        self.upgrade()
        self.sh("dpkg --purge tailwater; test -f /var/lib/tailwater/IDENTITY")
        self.assertEqual(self.sh("find /etc/systemd/system -type l"), "")

    def test_disabled_member_stays_disabled_and_the_fanout_keeps_the_files_of_tailwater(self):
        self.install("old")
        self.set_up_fanout(MEMBER, MEMBER)
        self.sh("systemctl disable tailwater; systemctl enable tailwater-fanout")
        self.upgrade()
        self.assertEqual(self.enabled(), [FANOUT])
        self.assertEqual(self.show(MEMBER, "ActiveState"), "inactive")
        self.assert_fanout_uses_its_files()

    def upgrade_with_two_users(self, key_group, archive_owner):
        self.install("old")
        self.sh("useradd --uid 2379 tailwater-fanout")
        self.set_up_fanout(key_group, archive_owner)
        self.upgrade()
        self.assert_fanout_uses_its_files()

    def test_fanout_of_two_users_keeps_the_archive_of_tailwater(self):
        self.upgrade_with_two_users(key_group=FANOUT, archive_owner=MEMBER)

    def test_fanout_of_two_users_keeps_the_archive_of_tailwater_fanout(self):
        self.upgrade_with_two_users(key_group=MEMBER, archive_owner=FANOUT)

    def test_fanout_whose_unit_was_copied_keeps_its_user(self):
        self.install("old")
        self.sh("useradd --uid 2379 tailwater-fanout")
        self.copy_unit("old", FANOUT)
        self.set_up_fanout(FANOUT, FANOUT)
        self.upgrade()
        self.assert_fanout_uses_its_files()
        self.copy_unit("new", FANOUT)
        self.sh("systemctl stop tailwater-fanout")
        self.assert_fanout_uses_its_files()

    def test_package_takes_over_from_a_running_dynamic_user(self):
        self.copy_unit("old")
        self.start_with_a_key()
        self.install("new")
        self.sh("rm /etc/systemd/system/tailwater.service; systemctl daemon-reload; systemctl restart tailwater")
        self.assert_has_the_key()


class CopiedUnit(Machine):
    def run_old_unit(self):
        self.copy_unit("old")
        self.start_with_a_key()
        self.sh("systemctl stop tailwater")

    def start_new_unit(self):
        self.sh("useradd tailwater")
        self.copy_unit("new")
        self.sh("systemctl start --no-block tailwater")

    def test_data_waits_until_the_user_is_created_as_the_manual_says(self):
        self.copy_unit("old")
        self.start_with_a_key()
        self.copy_unit("new")
        self.assertNotEqual(self.attempt("systemctl restart tailwater").returncode, 0)
        self.sh("cd /run/files/new/deploy\n" + manual("upgrading.md", "useradd"))
        self.assert_has_the_key()

    def test_data_without_its_link_is_found(self):
        self.run_old_unit()
        self.sh("rm /var/lib/tailwater")
        self.start_new_unit()
        self.assert_has_the_key()
        self.sh(f"test ! -e {OLD}")

    def test_data_on_a_disk_of_its_own_is_found_at_every_boot(self):
        self.sh(f"install -d -m 700 /var/lib/private {OLD}; mount -t tmpfs disk {OLD}")
        self.run_old_unit()
        self.start_new_unit()
        self.assert_has_the_key()
        self.sh("systemctl restart tailwater")
        self.assert_has_the_key()
        self.sh("systemctl stop tailwater; umount /var/lib/tailwater; systemctl start tailwater")
        self.assert_has_the_key()
        self.sh(f"test {OLD} -ef /var/lib/tailwater")

    def test_data_on_another_file_system_stays_there(self):
        self.sh("mkdir /var/lib/private; mount -t tmpfs -o mode=700 disk /var/lib/private")
        self.run_old_unit()
        self.start_new_unit()
        self.assert_has_the_key()
        self.sh(f"test {OLD} -ef /var/lib/tailwater")

    def test_data_in_a_bind_mount_is_found(self):
        self.sh(f"install -d -m 700 /var/disk /var/lib/private {OLD}; mount --bind /var/disk {OLD}")
        self.run_old_unit()
        self.start_new_unit()
        self.assert_has_the_key()

    def test_missing_disk_is_not_replaced_by_an_empty_store(self):
        self.sh(f"install -d -m 700 /var/lib/private {OLD} /var/disk; mount -t tmpfs disk /var/disk")
        self.sh(f"mount --bind /var/disk {OLD}")
        self.run_old_unit()
        self.sh(f"umount {OLD}; useradd tailwater")
        self.copy_unit("new")
        # The disk is missing at the upgrade, and again at a later boot.
        for _ in range(2):
            self.assertIn("Assertion failed", self.attempt("systemctl start tailwater").stderr)
            self.sh(f"mount --bind /var/disk {OLD}; systemctl start --no-block tailwater")
            self.assert_has_the_key()
            self.sh(f"systemctl stop tailwater; umount /var/lib/tailwater {OLD}")

    def test_empty_disk_does_not_take_the_place_of_the_data(self):
        self.run_old_unit()
        self.sh("rm /var/lib/tailwater; mkdir /var/lib/tailwater; mount -t tmpfs disk /var/lib/tailwater")
        self.start_new_unit()
        self.wait_for(f"grep '{OLD} holds the data of a member' /run/units.log")
        self.assertEqual(self.sh(f"test -f {OLD}/IDENTITY; ls -A /var/lib/tailwater"), "")


if __name__ == "__main__":
    unittest.main()
