"""The steps of `replication` about what `svcinstall`, `apply` and `check-config` refuse."""

from harness.hosts import HOSTS, expect

from steps.replication.common_steps import H1, H2, no_interruption, recover, roles
from steps.replication.site import installs


def unsafe_setups(site):
    """A service that cannot protect the database is refused, and so is a unit that would stop too early."""
    _, replica = roles(site)
    unit = site.run(replica, f"echo {site.database.unit}")

    def refuses(command, cause):
        said = site.ask(replica, f"raftctl {command} 2>&1", 2)
        expect(cause in said, f"{command} has not named {cause}: {said}")

    def edit_dropins(script):
        paths = f"$(systemctl show -p DropInPaths --value {unit})"
        site.run(replica, f"sed -i '{script}' {paths} && systemctl daemon-reload")

    with no_interruption(site):
        refuses("svcinstall --hardened", "sandbox")
        refuses("svcinstall --run-as nobody", "runs as root")
        edit_dropins("s/^Before=raftctl/#&/")
        refuses("check-config", "Before=raftctl.service")
        site.wait("the report", lambda: "unsafe_setup" in str(site.status().get("problems")))
        edit_dropins("s/^#Before=raftctl/Before=raftctl/")
        site.run(replica, "cp /etc/raftctl/config.json /root/config.json")
        hooks = f'"leader": "systemctl start {unit}", "follower": "systemctl stop {unit}"'
        for key in f'"services": "{unit}"', f'"events": {{{hooks}}}':
            site.run(replica, f"sed -i '0,/{{/s//{{{key}, /' /etc/raftctl/config.json")
            refuses("apply", "no replica could run")
            site.run(replica, "cp /root/config.json /etc/raftctl/config.json")
        site.settle()
    site.verify()


@installs
def added_beside_vip(site):
    """The host with the VIP gets the key last. A later change of the key loses no write."""
    site.prepare()
    site.start(replication=None, priorities={H1: 200})
    site.run(H1, f"raftctl transfer {H1}")
    site.follow_recipe()
    site.configure(replication=site.database.agent)
    said = site.ask(H1, "raftctl apply 2>&1", 1)
    expect(f"first apply the file on {H2}" in said, said)
    for host in H2, H1:
        site.run(host, "raftctl apply")
    recover(site, may_copy=True)
    site.configure(replication={"run": site.database.agent, "maxLag": "11 s"})
    site.on(HOSTS, "raftctl apply")
    recover(site)


STEPS = (unsafe_setups, added_beside_vip)
