#!/usr/bin/env python3
"""Follows the manual through the life of a kubeadm cluster, on one node in a VM.

It starts on quorate, goes back to etcd, and moves to quorate again. Each case continues where the
previous one ended, so the first failure ends the test.
"""

import json
import re
import sys

from sandbox import DIST, Image  # isort: skip

import yaml
from guest import ADDRESS, manual, parse_arguments, select
from kubeadm_join import JoiningNode
from kubeadm_node import ETCD_IMAGE, ETCD_VERSION, NAME, Node
from launcher import equal, run, run_cases

CONTROL_PLANE = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]
ADDONS = ["coredns", "coredns", "kube-proxy"]
KINDS = "deployments,replicasets,pods,services,secrets,serviceaccounts,configmaps"


def block(page, heading, index=0):
    """A code block of the manual, without the nodes b and c."""
    script = re.sub(r",(https://)?[bc][:=][^,\s\"]+", "", manual(page, heading, index))
    return re.sub(r"\ba:(?=\d)", f"{ADDRESS}:", script)


def inline(page, start):
    """The command in the manual's text that starts like this."""
    text = (DIST / f"../../docs/{page}.md").read_text()
    return re.search(f"`({re.escape(start)}[^`]*)`", text)[1]


def connected(script):
    return manual("kubernetes", "kubeadm", 3) + script


def objects(node):
    """The UID and the data of everything in the namespace `shop`."""
    items = json.loads(node.kubectl("get", "--namespace=shop", KINDS, "--output=json"))["items"]
    return {
        (it["kind"], it["metadata"]["name"]): (it["metadata"]["uid"], it.get("data"))
        for it in items
    }


def runs_on_etcd(node):
    """Asks the API server's endpoint. quorate reports a later version."""
    return ETCD_VERSION in node.sh(connected("quoratectl endpoint status"))


def wait_for_system_pods(node, stale=()):
    """Ignores the containers with the IDs in `stale`."""

    def are_ready():
        ready = [pod for pod, it in node.containers("kube-system").items() if it not in stale]
        names = CONTROL_PLANE + ADDONS
        return all(sum(pod.startswith(it) for pod in ready) == names.count(it) for it in names)

    node.wait("the pods of kube-system", are_ready)


def wait_for_new_container(node, old):
    """The pod of `shop` runs again."""
    [(pod, container)] = old.items()
    node.wait(pod, lambda: node.containers("shop").get(pod, container) != container)


def check_cluster(node, expected):
    """`shop` has these objects, and the controllers, the scheduler and the kubelet work."""
    node.wait("the API server", lambda: node.kubectl("get", "--raw", "/readyz"))
    equal(objects(node), expected)
    node.deploy("default", f"check{next(node.numbers)}")


def edit_config_map(node, name, key, edit):
    text = node.get(f"/api/v1/namespaces/kube-system/configmaps/{name}")["data"][key]
    patch = json.dumps({"data": {key: edit(text)}})
    node.kubectl("patch", "--namespace=kube-system", "configmap", name, "--patch", patch)


def configure_etcd(node, local):
    """Replaces `etcd.local` in the configuration that kubeadm keeps."""

    def edit(text):
        return yaml.safe_dump(yaml.safe_load(text) | {"etcd": {"local": local}})

    edit_config_map(node, "kubeadm-config", "ClusterConfiguration", edit)


def init(node):
    node.sh(inline("kubernetes", "kubeadm init --config"))
    node.kubeconfig.write_text(node.sh("cat /etc/kubernetes/admin.conf"))
    # conda-forge's CoreDNS is 1.8, which does not know this option of its cache.
    edit_config_map(node, "coredns", "Corefile", lambda it: re.sub(r" *disable .*\n", "", it))
    wait_for_system_pods(node)
    check = manual("kubernetes", "kubeadm", 2).replace("NODE", NAME)
    members = node.sh(f"export KUBECONFIG=/etc/kubernetes/admin.conf\n{check}")
    assert f"started, {NAME}, https://{ADDRESS}:2380" in members, members
    assert not runs_on_etcd(node)


def run_a_deployment(node):
    node.kubectl("create", "namespace", "shop")
    node.kubectl("create", "--namespace=shop", "secret", "generic", "key", "--from-literal=a=b")
    node.kubectl("create", "--namespace=shop", "service", "clusterip", "web", "--tcp=80")
    node.deploy("shop", "web")
    equal({kind.lower() + "s" for kind, _ in objects(node)}, set(KINDS.split(",")))


def reboot(node):
    expected, web = objects(node), node.containers("shop")
    system = node.containers("kube-system")
    node.guest.reboot()
    wait_for_system_pods(node, stale=system.values())
    wait_for_new_container(node, web)
    check_cluster(node, expected)


def undo_a_deleted_namespace(node):
    expected, web = objects(node), node.containers("shop")
    address = node.get("/api/v1/namespaces/shop/services/web")["spec"]["clusterIP"]
    node.kubectl("delete", "namespace", "shop", "--wait=false")
    node.wait("the deletion", lambda: "shop" not in node.kubectl("get", "namespaces"))
    equal(objects(node), {})
    stop, history, _, undo, start = (
        manual("backup", "Restore Kubernetes objects", index) for index in range(5)
    )
    deletion = re.search(r"(\d+) +update", node.sh(connected(history)))[1]
    undo = connected(undo.replace("91376", str(int(deletion) - 1)))
    output = node.sh(undo, answer="n\n", status=1)
    assert "kube-controller-manager is running" in output, output

    node.sh(f"{stop} while pidof kube-controller-manager; do sleep 1; done")
    output = node.sh(undo, answer="y\n")
    assert "Is every kube-controller-manager stopped?" in output, output
    node.sh(f"export KUBECONFIG=/etc/kubernetes/admin.conf\n{start}")
    wait_for_new_container(node, web)
    # Its key is outside the namespace, so the API server has to create it again.
    node.wait("the Service's address", lambda: node.kubectl("get", "ipaddress", address))
    check_cluster(node, expected)


def restore_a_snapshot(node):
    save, *steps = (block("kubernetes", "Restore under kubeadm", index) for index in range(5))
    expected, web = objects(node), node.containers("shop")
    node.sh(connected(save))
    node.kubectl("delete", "--namespace=shop", "secret", "key")
    node.deploy("shop", "later")
    node.sh("".join(steps))
    check_cluster(node, expected)
    kubelet = f"/api/v1/nodes/{NAME}/proxy/runningpods/"
    node.wait("the later pod's end", lambda: "later-" not in node.kubectl("get", "--raw", kubelet))
    equal(node.containers("shop"), web)


def go_back_to_etcd(node):
    steps = [block("kubernetes", "Restore under kubeadm", index) for index in range(1, 5)]
    save, restore = (block("kubernetes", "Go back to etcd under kubeadm", it) for it in (0, 1))
    restore = re.sub("(?m)^IMAGE=.*", f"IMAGE={ETCD_IMAGE}", restore)
    expected, web = objects(node), node.containers("shop")
    node.sh(connected(steps[0] + save + steps[1] + restore + steps[3]))
    check_cluster(node, expected)
    configure_etcd(node, {"dataDir": "/var/lib/etcd"})
    assert runs_on_etcd(node)
    equal(node.containers("shop"), web)


def move(node, script, **options):
    """Runs a script in the admin's shell of move.md."""
    _, *variables = block("move", "Move from etcd", 1).splitlines(keepends=True)
    return node.sh("".join(variables) + script, **options)


def wait_for_move(node):
    status = "cd /var/lib; quoratectl move status && echo passed || true"
    node.wait("`move status`", lambda: "passed" in move(node, status).splitlines())


def copy_etcd(node):
    node.sh("""
        cp /etc/kubernetes/pki/etcd/ca.crt .
        cp /etc/kubernetes/pki/etcd/healthcheck-client.crt client.crt
        cp /etc/kubernetes/pki/etcd/healthcheck-client.key client.key
    """)
    node.sh(block("move", "Move from etcd", 1))
    move(node, block("move", "1. Check"))
    move(node, block("move", "2. Keep a copy").replace("etcdctl", "quoratectl"))
    node.sh(block("move", "kubeadm"))
    node.wait_for_port(2479)
    move(node, block("move", "2. Keep a copy", 2))
    wait_for_move(node)


def add_the_relay(node):
    node.sh("cp /var/lib/quorate-move/relay.pem .")
    move(node, block("move", "3. Add the relays") + block("move", "3. Add the relays", 1))
    node.sh(block("move", "kubeadm", 1))
    node.wait_for_port(2378)
    wait_for_move(node)
    node.wait("the API server", lambda: node.kubectl("get", "--raw", "/readyz"))


def switch_and_switch_back(node):
    def containers():
        # The API server may not count as ready yet, after etcd's restart.
        server = node.get(f"/api/v1/namespaces/kube-system/pods/kube-apiserver-{NAME}")
        return node.containers("shop"), server["status"]["containerStatuses"][0]["containerID"]

    expected, before = objects(node), containers()
    to_quorate, to_etcd = block("move", "4. Switch, and switch back").splitlines()
    for switch in to_quorate, to_etcd, to_quorate:
        wait_for_move(node)
        move(node, f"cd /var/lib; {switch}")
        equal(runs_on_etcd(node), switch == to_etcd)
        check_cluster(node, expected)
    equal(containers(), before)


def finish_the_move(node):
    expected = objects(node)
    move(node, f"cd /var/lib; {block('move', '5. Finish')}", answer="y\n")
    node.sh(inline("move", "mv /etc/kubernetes/manifests/etcd.yaml"))
    move(node, block("move", "kubeadm", 2) + block("move", "kubeadm", 3))
    node.wait_for_port(2379)
    move(node, inline("move", f"quoratectl --endpoints https://{ADDRESS}:2379"))
    node.sh(inline("move", "systemctl disable --now quorate-move"))
    # Without a store for that long, the API server may have failed its probe, and be restarting.
    check_cluster(node, expected)
    local = yaml.safe_load(manual("kubernetes", "kubeadm", 1))["etcd"]["local"]
    configure_etcd(node, local | {"dataDir": "/var/lib/quorate"})
    wait_for_system_pods(node)
    assert not runs_on_etcd(node)


def join_and_reset(node):
    def voters():
        members = json.loads(node.guest.sh(connected("quoratectl member list --json")))["members"]
        return sorted(it["name"] for it in members if not it.get("isLearner"))

    # The VM's route to the other nodes leads through the sandbox.
    run("sysctl", "net.ipv4.ip_forward=1")
    image = Image(node.artifacts)
    second, third = JoiningNode(node, image), JoiningNode(node, image)
    second.join()
    third.join()
    equal(voters(), [NAME, second.name, third.name])
    second.member.stop()
    node.wait("a write", lambda: node.kubectl("label", "--overwrite", "namespace", "shop", "a=b"))
    second.member.start()
    second.wait_for_probes()
    third.reset()
    equal(voters(), [NAME, second.name])


CASES = [
    init,
    run_a_deployment,
    reboot,
    undo_a_deleted_namespace,
    restore_a_snapshot,
    go_back_to_etcd,
    copy_etcd,
    add_the_relay,
    switch_and_switch_back,
    finish_the_move,
    join_and_reset,
]

if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    node = Node(arguments.artifacts, arguments.tree)
    for case in select(CASES, arguments.only):
        try:
            run_cases("kubeadm", [case], node)
        except SystemExit:
            print(node.logs(), file=sys.stderr)
            raise
