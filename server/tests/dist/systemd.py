#!/usr/bin/env python3
"""Follows the manual's instructions for the Debian package and the tarball, under systemd."""

import itertools
import re
from concurrent.futures import ThreadPoolExecutor

from sandbox import artifact, ip  # isort: skip

from guest import TIMEOUT, Guest, keys, manual, parse_arguments, put, select
from launcher import Process, equal, eventually, new_directory, run, run_cases

# apt's questions are answered with yes, and the editor changes nothing.
OPERATOR = 'apt() { command apt --yes "$@"; }; sudo() { "$@"; }; sudoedit() { :; }\n'
RESET = """
    systemctl stop 'quorate*' 'etcd*'
    for path in $(awk '/^.disk/ { print $2 }' /proc/mounts); do
        find $path -mindepth 1 ! -name lost+found -delete; chown root: $path; umount $path
    done
    rm -rf /var/{lib,log}/{,private/}quorate* /etc/{,systemd/system/}quorate* /mnt/* /srv/* \\
        /etc/systemd/system/*.wants/{quorate,etcd}* /usr/local/{bin,lib}/*
    truncate --no-create --size 0 /etc/fstab /etc/default/quorate{,-backup,-move,-relay}
    systemctl daemon-reload; journalctl --rotate --vacuum-time 1us
"""
PURGE = """
    dpkg --purge quorate; rm -f /etc/default/quorate*
    sed -i /^quorate/d /etc/{passwd,group,shadow,gshadow}
"""


class Machine(Guest):
    def __init__(self, arguments):
        files = {}
        for name, directory in ("new", arguments.artifacts), ("old", arguments.released):
            for pattern in "*.deb", "*.tar.gz":
                path = artifact(directory, pattern)
                files[f"/root/{name}/{path.name}"] = path
        super().__init__(arguments.tree, files)
        unpacked = new_directory()
        run("dpkg-deb", "--extract", artifact(arguments.artifacts, "*.deb"), unpacked)
        self.programs, self.package = unpacked / "usr/bin", None

    def reset(self, package):
        """Removes what earlier cases have left, and installs the `new` or `old` package or None."""
        self.sh(RESET)
        if package != self.package or not package:
            self.package = None
            self.sh(PURGE + (f"dpkg --install {package}/*.deb" if package else ""))
            self.package = package

    def follow(self, *block):
        self.sh(f"{OPERATOR}cd new\n{manual(*block)}")

    def mount(self, disk, path):
        # `nofail` is the harder case, since the boot does not wait. The VM has no udev, which
        # is slow to start, so systemd would wait in vain for a device in /dev.
        options = "nofail,x-systemd.after=systemd-modules-load.service"
        self.sh(f"""
            mkdir -p {path}; cp -a /dev/{disk} /disk-{disk}
            echo /disk-{disk} {path} ext4 {options} >>/etc/fstab
            systemctl daemon-reload; mount {path}
        """)

    def start_backup(self, directory):
        self.sh(f"""
            echo QUORATECTL_BACKUP_TO={directory} >/etc/default/quorate-backup
            systemctl enable --now quorate-backup
        """)

    def check(self, *expected):
        equal(self.wait("the member", lambda: [keys()]), [set(expected)])

    def check_backup(self, directory, key):
        """Writes a key, and waits until the backup has it."""
        put(key)
        extract = f"quoratectl backup extract /tmp/backup --from {directory} --at latest"
        script = f"rm -f /tmp/backup; {extract} && grep -aco {key} /tmp/backup"
        self.wait("the backup", lambda: self.sh(script, succeeds=None).strip() not in ("", "0"))

    def wait(self, what, probe):
        try:
            return eventually(what, probe, TIMEOUT / 3)
        except AssertionError as error:
            error.add_note(self.sh("journalctl --lines 30"))
            raise


def install_restore_and_purge(machine):
    machine.reset(None)
    machine.package = "new"
    machine.follow("installation", "Debian package")
    put("saved")
    equal(machine.sh("stat --format %U:%a /var/lib/quorate"), "quorate:700\n")
    machine.sh("quoratectl snapshot save /tmp/saved")
    put("unsaved")
    machine.sh("""
        systemctl stop quorate; rm -r /var/lib/quorate/*
        quoratectl snapshot restore /tmp/saved --data-dir /var/lib/quorate
        systemctl start quorate
        dpkg --purge quorate; ! systemctl is-active quorate || exit 1
        dpkg --install new/*.deb; ! systemctl is-active quorate || exit 1
        systemctl start quorate
    """)
    machine.check("saved")


def another_data_directory(machine):
    machine.reset("new")
    machine.sh(OPERATOR + manual("installation", "Disks and certificates").replace("WAL", "DATA"))
    machine.sh("systemctl start quorate; test -d /mnt/fast/quorate/wal")


def the_unit_alone(machine):
    machine.reset(None)
    machine.follow("installation", "Tarball")
    machine.sh("""
        mv /usr/local/lib/systemd/system/quorate.service /etc/systemd/system
        rm -r /usr/local/lib/*; systemctl daemon-reload
    """)
    machine.follow("installation", "Tarball", 1)
    machine.sh("systemctl start quorate; test -d /var/lib/quorate/wal")


def no_start_without_the_data_disk(machine):
    machine.reset("new")
    machine.sh("echo /absent /var/lib/quorate ext4 nofail >/etc/fstab; systemctl daemon-reload")
    machine.sh("systemctl start quorate", succeeds=False)
    equal(machine.sh("ls /var/lib/quorate"), "")


def fatal_errors_have_their_priority(machine):
    machine.reset("new")
    machine.sh("""
        printf 'QUORATE_%s\\n' LOG_OUTPUTS=systemd/journal DATA_DIR=/usr/data >/etc/default/quorate
        ! systemctl start quorate || exit 1
        systemctl stop quorate; journalctl --sync
    """)
    errors = machine.sh("journalctl --priority err --unit quorate")
    assert "/usr/data" in errors, machine.sh("journalctl --unit quorate")


def cluster_with_tls(machine):
    """The VM runs the member a, and the test runs b and c."""
    machine.reset("new")
    issue = manual("production", "Create the cluster")
    check = ". cluster/root/env; quoratectl status"
    directory = new_directory()
    shell = ["env", "-C", directory, f"PATH={machine.programs}:/usr/bin", "bash", "-ec"]
    run(*shell, issue)
    for file in directory.glob("cluster/*/quorate.yaml"):
        file.write_text(file.read_text() + "election-timeout: 10000\nheartbeat-interval: 1000\n")
    for file in directory.glob("cluster/a/*"):
        machine.sh(f"echo '{file.read_text()}' >new/{file.name}")
    machine.follow("installation", "Disks and certificates", 1)
    ip("address replace 10.0.0.3/24 dev lan")

    def member(name):
        return Process(*shell, f"cd cluster/{name}; exec quorate --config-file quorate.yaml")

    with member("b"), member("c"):
        machine.sh("systemctl start quorate")
        machine.wait("3 members", lambda: "3 of 3" in run(*shell, check, succeeds=None).stdout)


def two_disks_through_a_reboot_and_power_cuts(machine):
    machine.reset("new")
    machine.mount("vda", "/var/lib/quorate")
    machine.mount("vdb", "/mnt/fast")
    machine.sh("systemctl enable --now quorate")
    put("first")
    machine.follow("installation", "Disks and certificates")
    machine.sh("systemctl restart quorate")
    equal(machine.sh("df --output=target /var/lib/quorate/wal/ | tail -1"), "/mnt/fast\n")
    machine.start_backup("/var/lib/quorate-backup")
    machine.reboot()
    machine.check("first")
    acknowledged, numbers = {"first"}, itertools.count()

    def write_until_the_cut():
        for number in numbers:
            put(f"key{number}")
            acknowledged.add(f"key{number}")

    for count in 100, 300:
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(write_until_the_cut) for _ in range(4)]
            try:
                machine.wait("the writes", lambda count=count: len(acknowledged) > count)
                assert not any(it.done() for it in writers), [it.exception(0) for it in writers]
                machine.sh("echo unsynced >/var/lib/quorate/lost+found/marker")
            finally:
                machine.cut_power()
        equal(acknowledged - machine.wait("the member", keys), set())
        machine.sh("test ! -s /var/lib/quorate/lost+found/marker")
    machine.check_backup("/var/lib/quorate-backup", "after-the-cuts")

    # After a crash, the last write is only in the log.
    [copy] = re.findall(r"\$ ssh a (cp .*)", manual("incidents", "From a survivor"))
    machine.sh(f"""
        systemctl stop quorate-backup; systemctl kill --signal KILL quorate; systemctl stop quorate
        {copy}; rm -r /mnt/fast/quorate/*
        rm -r /var/lib/quorate/*; cp -a /var/lib/quorate.copy/. /var/lib/quorate
        systemctl start quorate
    """)
    assert "after-the-cuts" in keys()


def upgrade(machine, install_the_new_release):
    """The data is on a disk of its own, and the backup in a directory that a group may write."""
    machine.mount("vda", "/var/lib/quorate")
    machine.sh("""
        install -d -g backup -m 770 /srv/backup; mkdir /etc/systemd/system/quorate-backup.service.d
        printf '%s\\n' [Service] ReadWritePaths=/srv/backup SupplementaryGroups=backup \\
            >/etc/systemd/system/quorate-backup.service.d/override.conf
        echo QUORATE_LOG_OUTPUTS=stderr,/var/log/quorate/member.log >/etc/default/quorate
        systemctl daemon-reload; systemctl enable --now quorate
    """)
    machine.start_backup("/srv/backup")
    machine.check_backup("/srv/backup", "before-the-upgrade")
    install_the_new_release()
    machine.check("before-the-upgrade")
    machine.check_backup("/srv/backup", "after-the-upgrade")
    machine.sh("""
        test $(stat --format %u /proc/$(systemctl show -P MainPID quorate)) -lt 1000
        test $(grep -c 'ready to serve client requests' /var/log/quorate/member.log) -ge 2
    """)


def upgrade_the_package_and_go_back(machine):
    machine.reset("old")
    machine.package = "either"
    keep_format = "echo QUORATE_CLUSTER_FORMAT=5 >>/etc/default/quorate"
    upgrade(machine, lambda: machine.sh(f"{keep_format}; dpkg --force-confold --install new/*.deb"))
    machine.sh("dpkg --force-confold --install old/*.deb")
    machine.check("before-the-upgrade", "after-the-upgrade")


def a_refused_setting_fails_the_upgrade(machine):
    machine.reset("new")
    machine.sh("systemctl start quorate")
    machine.start_backup("/var/lib/quorate-backup")
    machine.check_backup("/var/lib/quorate-backup", "before-the-check")
    processes = "systemctl show -P MainPID quorate quorate-backup"
    for file, name in [
        ("quorate", "QUORATE_ELECTION_TIMEOUT"),
        ("quorate-backup", "QUORATECTL_BACKUP_RETENTION"),
    ]:
        before = machine.sh(processes)
        machine.sh(f"echo {name}=never >>/etc/default/{file}")
        output = machine.sh("dpkg --force-confold --install new/*.deb 2>&1", succeeds=False)
        assert "never" in output, output
        equal(machine.sh(processes), before)
        machine.sh(f"sed -i /=never/d /etc/default/{file}; dpkg --configure quorate")
        assert machine.sh(processes) != before
    machine.check("before-the-check")


def upgrade_the_tarball(machine):
    def install():
        machine.follow("installation", "Tarball")
        machine.sh("systemctl daemon-reload; systemctl restart quorate quorate-backup")

    machine.reset(None)
    machine.sh("tar -xf old/*.tar.gz -C /usr/local --strip-components 1")
    upgrade(machine, install)


def swap_from_etcd_server(machine):
    def swap(step):
        machine.follow("move", "Swap on Debian", step)

    machine.reset("new")
    machine.sh("""
        dpkg --purge etcd-server; systemctl unmask etcd; dpkg --install etcd-server*.deb
        printf '%s\\n' 'ETCD_MAX_TXN_OPS="2\\' '00"' >>/etc/default/etcd
    """)
    put("etcd")
    machine.sh("mkdir -p /var/lib/quorate/wal")
    machine.sh(OPERATOR + manual("move", "Swap on Debian"), succeeds=False)
    machine.sh("systemctl is-active etcd; rmdir /var/lib/quorate/wal")
    swap(0)
    put("abandoned")
    swap(1)
    machine.check("etcd")
    put("etcd again")
    machine.sh("rm -r /var/lib/quorate/*")
    swap(0)
    put("quorate")
    machine.reboot()
    machine.check("etcd", "etcd again", "quorate")
    equal(machine.sh("systemctl is-active etcd", succeeds=False), "inactive\n")
    swap(2)
    machine.sh("test ! -e /var/lib/etcd; systemctl restart quorate")
    machine.sh("grep -qz MAX_TXN_OPS=200 /proc/$(systemctl show -P MainPID quorate)/environ")
    machine.check("etcd", "etcd again", "quorate")


def move_from_etcd_through_a_reboot(machine):
    """Follows the page with a as the only host."""

    def follow(*block):
        text = manual("move", *block).replace("move finish", "move finish --yes")
        text = text.replace("etcdctl", "quoratectl").replace("save", "save --format etcd")
        return re.sub(r",([bc]=)?(https://)?[bc]:\d+", "", text)

    def admin(script, **options):
        return machine.sh(f"cd /root/a-move\n{follow('Move from etcd', 1)}{script}", **options)

    def until(command):
        machine.wait(command, lambda: "0" in admin(f"{command} >&2 && echo 0", succeeds=None))

    def switch(store):
        until(f"cd /var/lib; quoratectl move switch {store}")

    def write(key):
        until(f"quoratectl --endpoints $ETCD put /{key} {key}")

    machine.reset("new")
    machine.sh("""
        dpkg --purge etcd-server; systemctl unmask etcd; dpkg --install etcd-server*.deb
        systemctl stop etcd; rm -r /var/lib/etcd/*; echo 10.0.0.1 a >>/etc/hosts
        quoratectl init a-move a=a; cd a-move; cp root/client.{crt,key} .; cat a/*-ca.crt >ca.crt
        install -D -m 644 -t /etc/etcd ca.crt a/{server,peer}.{crt,key}
        printf 'ETCD_%s\\n' {LISTEN_CLIENT_URLS=https://0.0.0.0,ADVERTISE_CLIENT_URLS=https://a}:2379 \\
            {CERT_FILE=/etc/etcd/server.crt,KEY_FILE=/etc/etcd/server.key} \\
            TRUSTED_CA_FILE=/etc/etcd/ca.crt CLIENT_CERT_AUTH=true >/etc/default/etcd
        systemctl start etcd
    """)
    write("before")
    admin(follow("1. Check") + "".join(follow("2. Keep a copy", it) for it in range(3)))
    until("cd /var/lib; quoratectl move status")
    admin("cp /var/lib/quorate-move/relay.pem .\n" + follow("3. Add the relays"))
    admin(follow("3. Add the relays", 1))
    machine.sh("""
        sed -i /LISTEN/s/2379/2378/ /etc/default/etcd; systemctl restart etcd
        systemctl enable --now quorate-relay
    """)
    switch("quorate")
    write("switched")
    machine.reboot()
    write("rebooted")
    switch("etcd")
    listing = "quoratectl --endpoints https://a:{} get --prefix --print-value-only /"
    expected = ["before", "rebooted", "switched"]
    equal(admin(listing.format(2378)).split(), expected)
    switch("quorate")
    admin("cd /var/lib\n" + "".join(follow("5. Finish", it) for it in range(3)))
    equal(admin(listing.format(2379)).split(), expected)
    machine.sh("systemctl disable --now quorate-move; rm -r a-move /etc/etcd; dpkg -P etcd-server")


def new_data_in_etcds_directory_is_refused(machine):
    machine.reset("new")
    machine.sh("""
        dpkg --install etcd-server*.deb; systemctl disable --now etcd
        chown quorate /var/lib/etcd
        echo QUORATE_DATA_DIR=/var/lib/etcd/other >/etc/default/quorate
    """)
    machine.sh("systemctl start quorate", succeeds=False)
    output = machine.sh("systemctl stop quorate; journalctl --unit quorate")
    assert "package etcd-server deletes" in output, output
    machine.sh("test ! -e /var/lib/etcd/other")


CASES = [
    install_restore_and_purge,
    another_data_directory,
    no_start_without_the_data_disk,
    fatal_errors_have_their_priority,
    cluster_with_tls,
    two_disks_through_a_reboot_and_power_cuts,
    swap_from_etcd_server,
    move_from_etcd_through_a_reboot,
    new_data_in_etcds_directory_is_refused,
    upgrade_the_package_and_go_back,
    a_refused_setting_fails_the_upgrade,
    upgrade_the_tarball,
    the_unit_alone,
]

if __name__ == "__main__":
    arguments = parse_arguments(__doc__, "released")
    run_cases("systemd", select(CASES, arguments.only), Machine(arguments))
