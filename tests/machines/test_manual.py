"""Runs the manual's blocks as they are written. tests/deploy/units has the tests that need only one machine."""

import re
import textwrap
import unittest

from machines import Machine, prepare
from packages import LAST, NEW, ROOT, package

WORKSTATION = 9
CLIENT = "source cluster/client.env\n"
# Writes until the file `stop` exists, and lists each key whose write was acknowledged.
WRITER = """
for ((n = 0; ; n++)); do
  [ ! -e stop ] || break
  if tailwater put /written/$n x >/dev/null 2>&1; then echo /written/$n; fi
  sleep 0.2
done"""
SERIAL = "openssl s_client -connect 10.0.0.{}:2379 </dev/null 2>/dev/null | openssl x509 -noout -serial"
OPEN_FILES = "cd /; sudo -u nobody find /var/lib/tailwater/ -type f -readable 2>/dev/null | wc -l"


def setUpModule():
    global LAYERS
    LAYERS = prepare()


def blocks(page, heading):
    """The commands below a heading of the manual."""
    text = (ROOT / "docs/operating" / page).read_text()
    section = re.split(r"\n##+ ", re.split(rf"\n##+ {heading}\n", text)[1])[0]
    return [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)]


class Network(unittest.TestCase):
    def machines(self, numbers, version=NEW):
        """Boots machines, and installs the package on each."""
        machines = [Machine(LAYERS, number) for number in numbers]
        for machine in machines:
            machine.give(package(version))
            machine.boot()
            self.addCleanup(machine.remove)
        for machine in machines:
            machine.wait_for_boot()
            machine.sh(blocks("installing.md", "Three members")[0])
        return machines

    def three_members(self):
        self.desk, *self.members = self.machines([WORKSTATION, 1, 2, 3])
        printed = self.desk.sh("".join(blocks("installing.md", "Three members")[1:]))
        self.assertRegex(printed, r"(?s)m1 waits for .*m2 waits for .*m3 serves\.\nOK$")

    def client(self, commands):
        return self.desk.sh(CLIENT + commands)


class Bundles(Network):
    def test_no_write_is_lost_to_a_fanout_a_renewal_a_member_and_reboots(self):
        self.three_members()
        writer = self.desk.spawn(CLIENT + WRITER)
        fanout, fourth = self.machines([4, 5])
        self.assertRegex(self.client("".join(blocks("installing.md", "Add a fanout"))), r"(?s)└ f1.*greeting\nhello$")

        def serials():
            return {self.desk.sh(SERIAL.format(number)) for number in range(1, 5)}

        before = serials()
        printed = self.client("".join(blocks("bundles.md", "Renew the certificates")))
        self.assertEqual(printed.count("serves, and needs no restart"), 4, printed)
        self.assertFalse(before & serials())

        added = re.search(r"Member +(\w+) added", self.client(blocks("bundles.md", "Add a member")[0]))[1]
        self.desk.wait_for(f"{CLIENT}tailwater member promote {added}")
        nodes = [*self.members, fanout, fourth]
        for node in nodes:
            node.reboot()
        for node in nodes:
            node.halt()
        for node in nodes:
            node.boot()
            node.wait_for_boot()
        self.client("tailwater status --wait=60s; touch stop")
        written = writer.communicate()[0].split()
        stored = self.client("tailwater get --prefix /written/ --keys-only").split()
        self.assertGreater(len(written), 20)
        self.assertEqual(set(written) - set(stored), set())

        self.client(
            blocks("bundles.md", "Sign for another client")[0] + "tailwater put k v --cert=app.crt --key=app.key"
        )

    def test_ipv6_and_a_typo(self):
        self.desk, *_ = self.machines([WORKSTATION, 1, 2, 3])
        self.desk.sh("tailwater bundle create cluster m1=fd00::1 m2=fd00::2 m3=fd00::33")
        install = blocks("installing.md", "Three members")[2]
        self.assertIn("this machine doesn't have that address", self.desk.refused(install))
        # Without --founding, the corrected bundle can only join.
        self.desk.sh("tailwater bundle create cluster m3=fd00::3")
        self.desk.refused("ssh 10.0.0.3 sudo timeout 5 tailwater bundle install - <cluster/m3.bundle")
        self.desk.sh(blocks("bundles.md", "Correct a typo")[0].replace("10.0.0.3", "fd00::3") + install)
        self.client("tailwater put greeting hello; tailwater endpoint health")

    def test_host_names_and_a_machine_that_starts_over(self):
        self.desk, first, _ = self.machines([WORKSTATION, 1, 2])
        self.desk.sh("""tailwater bundle create other m1=node1.test
            ssh node1 sudo tailwater bundle install - <other/m1.bundle
            tailwater bundle create cluster m1=node1.test m2=node2.test""")
        install = "for n in 1 2; do ssh node$n sudo tailwater bundle install - <cluster/m$n.bundle; done"
        self.assertIn("belongs to another cluster", self.desk.refused(install))
        first.sh(blocks("bundles.md", "Start over on a machine")[0])
        self.assertIn("has the data of a member", self.desk.refused(install))
        first.sh(blocks("installing.md", "Empty a data directory")[0])
        self.client(f"{install}; tailwater put greeting hello; tailwater endpoint health")

    def test_members_without_a_quorum_hold_up_no_boot_or_upgrade_and_found_nothing(self):
        self.three_members()
        first, *others = self.members
        for member in self.members:
            member.wait_for("sudo grep STATE=existing /etc/tailwater/tailwater.env")
        for member in others:
            member.sh("sudo systemctl stop tailwater")
        first.reboot()
        self.assertIn("doesn't serve yet", first.sh("sudo apt install --reinstall ./tailwater_*.deb"))

        for member in self.members:
            member.sh(blocks("installing.md", "Empty a data directory")[0])
        self.assertEqual(self.desk.sh(blocks("installing.md", "Three members")[2]).count("is stopped"), 3)
        for member in self.members:
            member.sh("sudo systemctl start --no-block tailwater")
        first.wait_for("sudo journalctl --unit=tailwater | grep 'existing never founds a cluster'")
        first.sh("sudo test ! -e /var/lib/tailwater/IDENTITY")

    def test_removed_member_stays_off_until_it_is_added_again(self):
        self.three_members()
        third = self.members[2]
        third.sh("sudo systemctl stop tailwater")
        removal = "tailwater member remove $(tailwater member list | grep m3, | cut -d, -f1)"
        self.desk.wait_for(CLIENT + removal)
        third.reboot()
        third.wait_for("systemctl is-active tailwater | grep -xE 'failed|inactive'")
        self.desk.wait_for(f"{CLIENT}tailwater member add m3 --peer-urls=https://10.0.0.3:2380")
        third.sh("sudo systemctl start tailwater")
        self.assertIn("hello", self.client("tailwater get greeting --endpoints=https://10.0.0.3:2379"))


class Upgrades(Network):
    def begin_with(self, version):
        (self.member,) = self.machines([1], version)
        self.member.sh("sudo systemctl enable --now tailwater")
        self.writes = 0
        self.check()

    def install(self, version):
        self.member.give(package(version))
        self.member.sh(blocks("upgrading.md", "The steps")[0].replace("install", "install --allow-downgrades", 1))

    def check(self):
        """The member must have all earlier writes, and takes another."""
        self.member.wait_for("systemctl is-active tailwater")
        self.assertEqual(len(self.member.sh("tailwater get --prefix /w --keys-only").split()), self.writes)
        self.writes += 1
        self.member.sh(f"tailwater put /w{self.writes} x")

    def go_through(self, *versions):
        for version in versions:
            self.install(version)
            self.check()
            self.member.reboot()
            self.check()
            self.assertEqual(self.member.sh(OPEN_FILES), "0", version)

    def test_data_in_the_place_of_0_3_0_is_found(self):
        self.begin_with("0.3.0")
        self.go_through(NEW)

    def test_data_that_0_4_0_has_left_to_nobody_is_repaired_behind_a_copied_unit(self):
        self.begin_with("0.3.0")
        self.install("0.4.0")
        self.check()
        if int(self.member.sh("systemctl --version").split()[1]) >= 257:
            self.assertNotEqual(self.member.sh(OPEN_FILES), "0")
        self.member.sh("sudo cp /usr/lib/systemd/system/tailwater.service /etc/systemd/system/")
        self.go_through(NEW)

    def test_moved_directory_outlasts_a_rollback(self):
        self.begin_with(LAST)
        self.go_through(NEW)
        self.member.sh(blocks("installing.md", "Move the data directory")[0])
        self.go_through(LAST, NEW)
        self.member.sh("sudo test -e /mnt/data/IDENTITY; sudo test ! -e /var/lib/tailwater/IDENTITY")
        self.assertNotIn("ignores", self.member.sh("tailwater status"))

    def test_member_that_has_stayed_in_its_directory_never_starts_from_the_old_copy(self):
        self.begin_with("0.4.0")
        self.member.sh(blocks("installing.md", "Move the data directory")[0].replace("mv -t", "cp -at"))
        self.check()
        self.member.sh("echo TAILWATER_ALLOW_UNSAFE=old-data | sudo tee -a /etc/tailwater/tailwater.env")
        self.go_through(NEW)
        self.assertIn("TAILWATER_DATA_DIR asks for /mnt/data", self.member.sh("tailwater status"))
        self.member.refused(blocks("installing.md", "Empty a data directory")[0] + "sudo systemctl start tailwater")
        self.assertIn("holds an old copy", self.member.log())


class Units(Network):
    def test_first_boot_of_an_image_starts_nothing_and_both_units_are_hardened(self):
        (machine,) = self.machines([1])
        machine.halt()
        (machine.root / "etc/machine-id").write_text("uninitialized\n")
        machine.boot()
        machine.wait_for_boot()
        self.assertEqual(machine.attempt("systemctl is-enabled tailwater tailwater-fanout")[1], "disabled\ndisabled")
        machine.sh("sudo systemd-analyze security --threshold=20 tailwater.service tailwater-fanout.service")


if __name__ == "__main__":
    unittest.main()
