"""The steps of `deploy` in which the command runs to its end. Each takes a `Site`."""

import json
import os
import shlex
import subprocess
import sys

from harness import forms, mixed_versions
from harness.hosts import ETC, HOSTS, RAFTCTL, SECRET, expect, in_parallel, wait_for
from support.keys import KEY_B

from raftctl.util.secret import parse_secrets
from steps.deploy.site import CONFIG, NGINX, PROGRAM, SERVERS, VIP, WITNESS, on_terminal

RESTART_KEY = "takeover delay"
CHECK = "curl -fsS http://localhost/"
WRONG_MONITOR = "curl -fsS http://localhost:81/"
OTHER_SECRET = KEY_B.pem.decode(), 0o600
_ALERT = "#!/bin/sh\ncat >> /root/alerts\n"
_EXTRA_UNIT = "printf '[Service]\\nExecStart=sleep infinity\\n' > /etc/systemd/system/extra.service"
_DAEMON = "systemctl show -P InvocationID raftctl"


def _expect_idle(site, hosts=HOSTS, **keywords):
    """Expect that the hosts are up to date, and that repeating the command changes nothing."""
    site.expect_deployed(hosts)
    with site.unchanged(hosts):
        return site.deploy(says=["nothing to deploy"], **keywords)


def _expect_voters(site, hosts):
    names = [row["name"] for row in site.status(hosts[0])["members"] if row["role"] != "learner"]
    expect(sorted(names) == sorted(hosts), f"the voters are {names}")


def first(site):
    """A checkout installs three hosts as root, after a dry run and refused VIPs. nginx keeps running."""
    site.run("h2", "systemctl enable -q --now nginx")
    process = site.run("h2", "cat /run/nginx.pid")
    site.refuse("--dry-run", status=0, says=[f"{host}: would" for host in HOSTS])
    expect(os.listdir(site.directory) == ["config.json"], "the dry run has changed the directory")
    site.configure(vip="10.77.0.100")
    site.refuse(status=2, says=["10.77.0.100", "nothing was changed"])
    site.configure(vip="10.78.0.50")
    site.refuse(status=2, says=["10.78.0.50 is not in a local subnet", "nothing was changed"])
    site.configure(vip={"address": "10.78.0.50", "dev": "eth0"})
    site.refuse("--dry-run", status=0, says=["would start"])
    site.configure(vip=VIP)
    site.deploy(says=["h2 leads", "no problems"])
    expect(site.run("h2", "cat /run/nginx.pid") == process, "nginx was restarted")
    expect((site.directory / "secret").stat().st_mode & 0o777 == 0o600, "others can read the new secret")
    in_parallel(site.lab.expect_bytecode, HOSTS)
    with site.client():
        _expect_idle(site)
        site.refuse("--rollback", status=1, says=["no deployment to roll back"])
    site.lab.switch("kill", *HOSTS)  # without a sync
    site.lab.switch("boot", *HOSTS)
    _expect_idle(site)


def sudo(site):
    """A zipapp installs through sudo, with a port from ssh's configuration and a login that prints text."""
    site.lab.pack()  # without bytecode, as it is distributed
    program = sys.executable, os.path.join(site.lab.directory, "raftctl.pyz")
    site.run("h2", "echo 'Port 2222' > /etc/ssh/sshd_config.d/port.conf && systemctl restart ssh")
    site.run("h1", "usermod -s /bin/bash admin && echo 'echo Welcome; umask 077' > ~admin/.bashrc")
    site.log_in_as("admin", "Host h2\nPort 2222")
    site.run("h3", "mv /etc/sudoers.d/admin /root/")
    site.refuse(program=program, status=6, says=["h3: ", "sudo"])
    site.run("h3", "mv /root/admin /etc/sudoers.d/")
    site.deploy(program=program)
    _expect_idle(site, program=program)
    for host in HOSTS:
        files = site.files(host)
        expect(files == {"config.json": "644 root", "secret": "600 root"}, f"{host} has {files}")
    site.on(HOSTS, "runuser -u admin -- raftctl --version")
    with site.client():
        site.configure(logLevel="debug")
        site.deploy(program=program)
    _expect_idle(site)  # a checkout is the same program


def prompts(site):
    """ssh asks about an unknown host key, and sudo for a password, which is mistyped once and never shown."""
    password = "open sesame"
    site.on(HOSTS, f"echo 'admin ALL=ALL' > /etc/sudoers.d/admin && echo 'admin:{password}' | chpasswd")
    site.log_in_as("admin")
    site.refuse(status=6, says=["terminal"])
    known = site.home / "known_hosts"
    known.write_text("".join(known.read_text().splitlines(keepends=True)[:-1]))
    site.refuse(status=3, says=["h3: Host key"])
    answers = (
        ("on h1: ", "wrong"),
        ("again): ", password),
        ("same): ", ""),
        ("yes/no", "yes"),
        ("same): ", ""),
    )
    result = site.deploy(program=on_terminal(*answers))
    expect(password not in result.output, "the password is shown")
    site.expect_deployed()
    site.on(HOSTS, f"! journalctl | grep '{password}'")


def jump_host(site):
    """A jump host asks for a password, once for each host. sudo's `requiretty` gets a remedy that works."""
    password = "open sesame"
    site.run("h3", f"useradd -m jump && echo 'jump:{password}' | chpasswd")
    site.run("h2", "echo 'Defaults requiretty' > /etc/sudoers.d/tty")
    site.log_in_as("admin", "Host h1 h2 h3\nProxyJump jump@gate\nHost gate\nHostName h3")
    answers = [("password: ", password)] * len(HOSTS)
    remedy = "Defaults:admin !requiretty"
    site.refuse(program=on_terminal(*answers[:2]), status=6, says=["h2: ", remedy])
    site.run("h2", f"echo '{remedy}' >> /etc/sudoers")
    result = site.deploy(program=on_terminal(*answers))
    expect(password not in result.output, "the password is shown")
    site.run("h3", "! journalctl -u ssh | grep 'Failed '")  # fail2ban would count these
    site.expect_deployed()
    site.refuse(status=3, says=["h1: jump@h3: Permission denied"])


def wheel(site):
    """A wheel installs three hosts, which then have the same program as from a checkout."""
    wheels, environment = forms.files(site.lab.directory, "wheel"), site.home / "venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
    pip = '"$0/bin/python" "$(ls pip-*.whl)/pip" install --quiet --no-index raftctl-*.whl'
    subprocess.run(["sh", "-c", pip, environment], cwd=wheels, check=True)
    site.deploy(program=[environment / "bin" / "raftctl"])
    site.on(HOSTS, "raftctl help deploy && raftctl recipe redis /root/redis", quiet=True)
    with site.client():
        _expect_idle(site)


def package(site):
    """The servers have the Debian package, which stays as it is. The witness gets the single file."""
    in_parallel(site.lab.copy_program, SERVERS)
    site.on(SERVERS, forms.INSTALL["deb"])
    site.install()
    with site.client(interruptions=1):
        site.configure(**{RESTART_KEY: "4 s"})
        site.deploy()
    site.on(SERVERS, f'test ! -e {PROGRAM} && test -z "$(dpkg --verify raftctl)"')
    site.run(WITNESS, f"test -x {PROGRAM}")
    _expect_idle(site)


def changes(site):
    """A key that reloads costs no interruption, and one that needs a restart costs one switchover."""
    site.on(SERVERS, _EXTRA_UNIT)
    leader, _ = site.install()
    daemons = site.on(HOSTS, _DAEMON)
    with site.client():
        site.save("alert.sh", _ALERT, 0o755)
        site.configure(alert="alert.sh", services=[NGINX, "extra.service"], monitor=CHECK)
        plan = site.refuse("--dry-run", status=0, says=["alert.sh"])
        expect("switchover" not in plan.output, "the plan has a switchover")
        site.deploy()
        site.expect_deployed()
        site.run(leader, "systemctl is-active extra")
        expect(site.on(HOSTS, _DAEMON) == daemons, "raftctl was restarted")
        site.configure(**{RESTART_KEY: "4 s"})
        site.refuse("--dry-run", status=0, says=[f"{leader}: would restart raftctl, with a switchover"])
    with site.client(interruptions=1):
        site.deploy()
        _expect_idle(site)


def mistakes(site):
    """A change that fails its check on one host changes no host, and one that fails its trial is undone."""
    leader, standby = site.install()
    good = json.dumps(site.config)
    with site.client():
        site.save("config.json", good[:-1])
        site.refuse(status=2, says=["config.json"])
        site.configure(moniter=CHECK)
        site.refuse(status=2, says=["moniter"])
        site.run(leader, _EXTRA_UNIT)
        site.configure(moniter=None, services=[NGINX, "extra.service"])
        site.refuse(status=2, says=[f"{standby}: ", "extra.service"])
        site.configure(services=[NGINX], check="missing.sh")
        site.refuse(status=2, says=["missing.sh"])
        site.save("alert.sh", _ALERT, 0o755)
        site.configure(check=None, monitor=WRONG_MONITOR, alert="alert.sh", **{RESTART_KEY: "4 s"})
        site.deploy(status=1, says=[f"{leader}: ", "monitor"])
        site.settle()
        site.expect_file("config.json", text=good)
        site.on(HOSTS, f"test ! -e {ETC}alert.sh")


def rollback(site):
    """--rollback restores the previous files, also on a cluster that must restart for them."""
    site.save("alert.sh", _ALERT, 0o755)
    site.install(alert="alert.sh")
    before = json.dumps(site.config)
    site.save("alert.sh", _ALERT + "sync\n", 0o755)
    site.configure(**{RESTART_KEY: "4 s"})
    site.deploy()
    _expect_idle(site)
    with site.client(interruptions=1):
        site.refuse("--rollback", "--dry-run", status=0, says=["switchover"])
        site.deploy("--rollback")
        site.settle()
    site.expect_file("config.json", text=before)
    site.expect_file("alert.sh", text=_ALERT)
    with site.client(interruptions=1):
        site.deploy()
        site.expect_deployed()


def undo(site):
    """nginx runs on both servers before it is listed, and again after a failed trial and after --rollback."""

    def expect_as_before():
        site.settle()
        site.expect_file("config.json", text=before)
        site.on(SERVERS, "systemctl is-active nginx && systemctl is-enabled nginx")

    site.on(SERVERS, "systemctl enable -q --now nginx")
    site.install(services=None, check=CHECK)
    before = json.dumps(site.config)
    with site.client(interruptions=1):
        site.configure(services=[NGINX], check=None, monitor=WRONG_MONITOR)
        site.deploy(status=1)
        expect_as_before()
    with site.client():
        site.configure(monitor=CHECK)
        site.deploy()
        site.run(site.roles()[1], "! systemctl is-active nginx")
        site.save("config.json", before)
        site.refuse(status=1, says=[f"no longer has {NGINX}", "--rollback"])
    with site.client(interruptions=1):
        site.deploy("--rollback")
        expect_as_before()


def upgrade(site):
    """A cluster of the previous release is adopted and upgraded without an interruption, and gets a fence."""
    site.install_by_hand(program=site.earlier_release())
    site.settle()
    site.run("h1", "raftctl put kept yes")
    site.configure(fence={"run": "/bin/false", "test": "/bin/true"}, monitor=CHECK)
    with site.client():
        site.refuse("--dry-run", "--overwrite", status=0, says=["no interruption"])
        site.deploy("--overwrite")
        _expect_idle(site)
    site.on(HOSTS, "raftctl help deploy", quiet=True)
    expect(site.run("h2", "raftctl get kept") == "yes", "the store has lost a key")


def old_hazard(site):
    """A cluster of 1.6.19 must go through 2.0.0. It keeps a setting that a new one could not have."""
    site.configure(logFile=" raftctl.log")
    site.install_by_hand(program=site.earlier_release(mixed_versions.LENIENT))
    site.settle()
    site.refuse(
        status=2, says=[f"first upgrade all hosts to {mixed_versions.PREVIOUS}", "nothing was changed"]
    )
    for host in HOSTS:
        mixed_versions.install_file(site.lab, host, mixed_versions.OLD)
        site.run(host, "raftctl svcrestart")
    site.configure(same=["/etc/raftctl", "!*.log"])
    site.deploy("--overwrite")
    site.deploy(says=["nothing to deploy"])


def drained(site):
    """A rollback starts nginx again on the leader, although no standby can take over."""
    site.on(SERVERS, "systemctl enable -q --now nginx")
    check = {"run": f"sh -c 'sleep 1; {CHECK}'", "timeout": "10 s"}  # by then, a stop of nginx has ended
    leader, standby = site.install(services=None, check=check, same=["/etc/nginx"])
    site.run(leader, f"raftctl drain {standby}")
    with site.client(interruptions=1):
        site.configure(services=[NGINX], check=None, monitor=WRONG_MONITOR)
        site.deploy(status=1, says=["the previous files were restored"])
    site.on(SERVERS, "systemctl is-active nginx && systemctl is-enabled nginx")
    site.run(leader, f"raftctl undrain {standby}")
    site.settle()


def paused(site):
    """In a pause, an upgrade and a key that needs a restart interrupt nothing."""
    site.install_by_hand(program=site.earlier_release())
    site.settle()
    with site.client():
        site.run("h1", "raftctl pause")
        site.deploy()
        site.configure(**{RESTART_KEY: "4 s"})
        site.deploy()
        site.run("h1", "raftctl resume")
        _expect_idle(site)


def adoption(site):
    """A cluster that was installed by hand is adopted. Only --overwrite replaces a file that was edited."""
    site.install_by_hand()
    _, standby = site.roles()
    site.run(standby, f"echo mine > {ETC}notes && echo 'exit 0' > {ETC}alert.sh")
    daemons = site.on(HOSTS, _DAEMON)
    with site.client():
        site.deploy()
        site.expect_file("secret", text=SECRET[0])
        site.configure(logLevel="debug")
        site.deploy()
        site.run(standby, f"echo '// edited' >> {ETC}config.json")
        site.save("alert.sh", _ALERT, 0o755)
        site.refuse(status=1, says=[f"{standby}: ", "config.json", "alert.sh", "--overwrite"])
        site.deploy("--overwrite")
        site.expect_file("alert.sh", SERVERS)
        site.expect_file("notes", [standby], "mine")
        _expect_idle(site)
    expect(site.on(HOSTS, _DAEMON) == daemons, "raftctl was restarted")


def files(site):
    """Each host gets its own files with safe modes, and the witness no password. Names stay text."""
    odd = "-a b'\"$(touch odd);é*"
    site.log_in_as("admin")
    site.save("alert.sh", f"#!/bin/sh\ncat {ETC}alert.token - >> /root/alerts\n", 0o755)
    site.save("off.sh", f"#!/bin/sh\ntest -s {ETC}fence.password\n", 0o777)
    for name in "alert.token", "fence.password", "redis.password", "lib/common", odd, "off.sh~":
        site.save(name, f"confidential {name}", 0o666)
    site.save("hosts/h2/fence.password", "confidential for h2")
    site.install(alert="alert.sh", fence="off.sh 'confidential for the fence'")
    shared = {"config.json": "644", "secret": "600", "alert.sh": "700", "alert.token": "600"}
    private = dict.fromkeys(["fence.password", "redis.password", "lib/common", odd], "600")
    for host in HOSTS:
        modes = shared if host == WITNESS else {**shared, **private, "off.sh": "700"}
        found = site.files(host)
        expect(found == {name: f"{mode} root" for name, mode in modes.items()}, f"{host} has {found}")
    site.expect_file("fence.password", ["h1"])
    site.expect_file("fence.password", ["h2"], "confidential for h2")
    site.run(WITNESS, f"raftctl hook test alert && ! grep -r 'confidential [fr]' {ETC} /run /tmp")
    # sudo logs each command line.
    key = shlex.quote((site.directory / "secret").read_text().splitlines()[1])
    site.on(HOSTS, f"journalctl -t sudo | grep -q COMMAND && ! journalctl | grep -F -e confidential -e {key}")
    site.on(HOSTS, 'test -z "$(find / -xdev -name odd -newer /etc/sudoers.d/admin)"')
    (site.directory / odd).unlink()
    with site.client():
        site.deploy()
    expect(odd not in site.files("h1"), "a file that the directory no longer has is kept")
    site.save("hosts/h9/alert.sh", _ALERT)
    site.refuse(status=2, says=["h9"])


def private(site):
    """A private config.json stays so, also in a rollback. Users get the status, and `raft` can start."""

    def expect_private(mode):
        expect(
            [site.files(host)["config.json"] for host in HOSTS] == [mode] * len(HOSTS), "it has another mode"
        )
        site.settle()
        site.on(HOSTS, f"! runuser -u admin -- cat {ETC}config.json")
        site.on(HOSTS, "runuser -l admin -c 'raftctl state && raftctl status | grep \"no problems\"'")
        site.on(HOSTS, "! runuser -l admin -c 'raftctl status --json; raftctl history' | grep confidential")

    site.install(services=None)
    site.configure(alert="true confidential")
    (site.directory / "config.json").chmod(0o600)
    site.deploy()
    expect_private("600 root")
    site.on(HOSTS, "usermod -aG raftctl admin && runuser -l admin -c 'raftctl once job --per day -- true'")
    site.on(HOSTS, "gpasswd -d admin raftctl")
    site.deploy("--rollback")
    expect_private("600 root")
    site.on(HOSTS, "useradd --system raft && systemctl stop raftctl")
    site.configure(user="raft", hardened=True)
    (site.directory / "config.json").chmod(0o600)
    site.deploy()
    site.lab.switch("kill", *HOSTS)
    site.lab.switch("boot", *HOSTS)
    expect_private("640 root")


def service_user(site):
    """A hardened service that does not run as root can read its files, also after a rotation."""
    site.on(HOSTS, "useradd --system raft")
    site.on(SERVERS, "systemctl enable -q --now nginx")
    site.save("check.sh", f"#!/bin/sh\nexec curl -fsS $(cat {ETC}lib/url)\n", 0o700)
    site.save("lib/url", "http://localhost/", 0o600)
    site.install(user="raft", hardened=True, services=None, check="check.sh")
    site.on(SERVERS, f"! runuser -u admin -- cat {ETC}lib/url && ! runuser -u raft -- test -w {ETC}check.sh")
    with site.client():
        site.deploy("--rotate-secret")
        _expect_idle(site)


def new_user(site):
    """A running service refuses a new "user". Once it is stopped, that user gets the unchanged files too."""
    site.on(HOSTS, "useradd --system raft")
    site.on(SERVERS, "systemctl enable -q --now nginx")
    site.save("check.sh", f"#!/bin/sh\nexec {CHECK}\n", 0o700)
    site.install(services=None, check="check.sh")
    site.configure(user="raft")
    site.refuse(status=2, says=["raftctl help service user"])
    site.on(HOSTS, "systemctl stop raftctl")
    site.deploy()
    with site.client():
        _expect_idle(site)


def members(site):
    """Two servers get a witness, and then another server, which leaves again."""
    hosts = site.add_hosts(4)
    site.configure(witness=None)
    site.deploy()
    for keys, count in ({"witness": WITNESS}, 3), ({"clusterNodes": [*SERVERS, "h4"]}, 4):
        with site.client(interruptions=1):
            site.configure(**keys)
            site.deploy()
            site.expect_deployed(hosts[:count])
        _expect_voters(site, hosts[:count])
    site.run("h1", "raftctl transfer h1")
    with site.client(interruptions=1):
        site.configure(clusterNodes=SERVERS)
        site.refuse(status=2, says=["raftctl remove h4"], hosts=hosts)
        site.run("h1", "raftctl remove h4")
        site.run("h4", "raftctl svcuninstall")
        site.deploy()
        _expect_idle(site)
    _expect_voters(site, HOSTS)


def dead_host(site):
    """A host that is off stops the command unless it is skipped. It catches up later, or is replaced."""
    leader, standby = site.install()
    with site.client():
        site.lab.switch("kill", standby)
        site.configure(logLevel="debug")
        site.refuse(status=3, says=[f"--skip {standby}"], hosts=[leader, WITNESS])
        site.deploy("--skip", standby)
        site.expect_file("config.json", [leader, WITNESS])
        site.configure(**{RESTART_KEY: "4 s"})
        site.refuse("--skip", standby, status=4, says=["quorum"], hosts=[leader, WITNESS])
        site.configure(**{RESTART_KEY: None})
        site.lab.switch("boot", standby)
        site.deploy()
        site.expect_deployed()
        site.lab.switch("kill", standby)
        site.replace(standby)
        site.deploy()
        _expect_idle(site)
    with site.client(interruptions=1):
        site.run(leader, f"raftctl transfer {standby}")
        expect(site.settle() == standby, "the new host cannot take over")


def skipped(site):
    """Of three servers, one that has missed an edit takes over last, until it has the others' files."""

    def expect_outdated(*hosts):
        def is_reported():
            problems = site.status("h3")["problems"]
            return [each["host"] for each in problems if each["code"] == "files_outdated"] == [*hosts]

        wait_for(f"status reports old files on {hosts}", is_reported)

    site.configure(clusterNodes=HOSTS, witness=None)
    site.install_by_hand(program=site.earlier_release())
    site.settle()
    site.deploy("--skip", "h2")  # only an upgrade
    expect_outdated()
    site.configure(logLevel="info")
    site.deploy("--skip", "h2")
    expect_outdated("h2")
    site.deploy("--overwrite")
    site.settle()
    site.run("h1", "raftctl transfer h1")
    with site.client():
        site.configure(monitor=WRONG_MONITOR)
        site.deploy("--skip", "h2", status=1, says=["the previous files were restored"])
        expect_outdated()
        site.configure(monitor=None, logLevel="debug")
        site.deploy("--skip", "h2")
        expect_outdated("h2")
        site.deploy("--skip", "h2", "--rollback")
        expect_outdated()
        site.deploy("--skip", "h1")
        expect_outdated("h1")
        site.deploy()
    site.configure(logLevel="info", **{RESTART_KEY: "4 s"})
    with site.client(interruptions=1):
        site.deploy("--skip", "h2", says=["h3 leads"])
    site.lab.switch("kill", "h3")
    site.run("h1", "until systemctl -q is-active nginx; do sleep 0.2; done")
    site.lab.switch("boot", "h3")
    with site.client():
        site.deploy()
        expect(site.expect_deployed() == "h1", "the resources have moved")


def rotation(site):
    """--rotate-secret interrupts nothing. A secret that would lock members out is refused."""
    leader, standby = site.install()
    outdated = site.copy_directory()
    old = (site.directory / "secret").read_text()
    with site.client():
        site.refuse("--rotate-secret", "--dry-run", status=0, says=["secret"])
        site.refuse("--rotate-secret", "--skip", standby, status=2, says=["nothing was changed"])
        site.save("secret", *OTHER_SECRET)
        site.refuse(status=2, says=["secret"])
        site.refuse("--overwrite", status=2, says=["secret"])
        site.save("secret", old, 0o600)
        site.deploy("--rotate-secret")
        expect(site.expect_deployed() == leader, "the leader has changed")
        expect_rotated(site, old)
        site.refuse(directory=outdated, status=2, says=["secret"])


def expect_rotated(site, old):
    """Expect the directory to have one new key, and no host to keep the secret whose text is `old`."""
    keys = parse_secrets((site.directory / "secret").read_bytes())
    expect(len(keys) == 1 and keys[0].pem.decode() not in old, "the directory does not have just a new key")
    site.on(HOSTS, f"! grep -rF -e {shlex.quote(old.splitlines()[2])} {ETC}", quiet=True)


def operators(site):
    """A second operator is refused while the first is at work, and can deploy afterward."""
    site.install()
    second = site.copy_directory()
    (second / "secret").unlink()
    (second / "config.json").write_text(json.dumps({**CONFIG, "logLevel": "warning"}))
    gate = ["sh", "-c", "until test -e /run/go; do sleep 0.2; done"]
    site.configure(monitor={"run": gate, "timeout": "2 min"})
    with site.client():
        running = site.start()
        running.read_until("waiting for the new monitor")
        site.deploy(directory=second, status=1, says=["another deploy"])
        site.on(SERVERS, "touch /run/go")
        expect(running.finish().status == 0, "the first operator has failed")
        site.expect_deployed()
        site.deploy(directory=second)
        site.expect_file("config.json", text=(second / "config.json").read_text())
        site.configure(monitor=None, logLevel="debug")
        both = [site.start(), site.start(directory=second)]
        statuses = [each.finish().status for each in both]
        expect(set(statuses) <= {0, 1}, f"two operators at the same moment have got {statuses}")
        site.expect_file("config.json", text=site.run(SERVERS[0], f"cat {ETC}config.json"))


def foreign(site):
    """A host of another cluster is refused, even with --overwrite, and even if it has the same secret."""
    hosts = site.add_hosts(4)
    site.save("secret", *SECRET)
    site.install()
    site.configure(clusterNodes=[*SERVERS, "h4"])
    with site.client():
        for secret in OTHER_SECRET, SECRET:
            site.install_by_hand(["h4"], config={"clusterNodes": ["h4"]}, secret=secret)
            site.run("h4", "raftctl wait leader --timeout 60")
            site.refuse("--overwrite", status=2, says=["h4", "another cluster"], hosts=hosts)
            site.run("h4", "systemctl stop raftctl")
            site.refuse("--overwrite", status=2, says=["h4", "another cluster"], hosts=hosts)
            site.run("h4", f"{RAFTCTL} svcuninstall && rm -r /var/lib/raftctl/8089")


def times(site):
    """Prints the time of a first installation and of a run without changes, on three hosts and on seven."""
    for count in 3, 7:
        if count > len(HOSTS):
            site.lab("kill", *HOSTS)
            site.replace(*HOSTS)
            (site.directory / "secret").unlink()
        hosts = site.add_hosts(count) if count > len(HOSTS) else HOSTS
        site.configure(clusterNodes=hosts, witness=None)
        first_s = site.deploy().seconds
        idle_s = _expect_idle(site, hosts).seconds
        print(f"    {count} hosts: first installation {first_s:.1f} s, no change {idle_s:.1f} s", flush=True)


STEPS = (
    *(first, sudo, prompts, jump_host, wheel, package),
    *(changes, mistakes, rollback, undo, drained),
    *(upgrade, old_hazard, paused, members, dead_host, skipped, rotation),
    *(adoption, operators, foreign, files, private, service_user, new_user, times),
)
