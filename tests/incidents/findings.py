"""An incident for each finding that is critical, or that can become so."""

import json
import os
import re
import socketserver
import ssl
import threading
from contextlib import contextmanager, suppress

from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.secret import read_secret
from kvnode.replica.quarantine import QuarantineState
from kvnode.storage.keys import quarantine_key, record_key
from kvnode.storage.sealing.node_keys import NodeKeys
from kvnode.topology.ids import parse_document_id
from scripts.stage.certificates import backdate
from tests.contract.databases import opened_rows, put_sealed
from tests.incidents.sites import Up, commands_in
from tests.incidents.table import incident
from tests.support.layered_backups import flip_bit

#: The catalog lists these as warnings, but their severity rises with the problem.
ESCALATING = {
    *("certificate", "clock", "edge-skips", "links", "links-of", "recoverable", "rotation-lagging"),
}


@incident("down", "up serve hosts service grown terminal-grown", quick="serve")
def stopped_node(site):
    for node in {site.nodes[0], site.nodes[-1]}:
        site.stop(node)
        start, show_log = commands_in(site.advice("down"))
        site.follow(show_log)
        site.follow(start)
        site.wait_until_healthy()


@incident("not-ready", "up hosts")
def lost_majority(site):
    site.stop("a2", "a3")
    assert "once enough other nodes are up" in site.advice("not-ready")
    for advice in re.findall(r"\[down\]\n(.*)", site.stele("doctor", exit_code=1)):
        site.follow(commands_in(advice)[0])


@incident("taken", "up insecure-serve")
def other_cluster_on_the_port(site):
    site.stop("a1")
    if site.is_served:
        site.sh(f"stele serve other --port={site.port_base + 101}")
        # Without a node of its own that responds, the doctor prints an error instead of findings.
        assert "give one of the clusters different ports" in site.stele("doctor", exit_code=None)
    else:
        site.sh(f"stele up --cluster other --nodes=1 --regions=1 --port-base={site.port_base}")
        assert "stop the other cluster" in site.advice("taken")
    site.sh("stele clean --yes --cluster other")
    site.follow_advice("down")


@incident("hangs", "up serve service grown terminal-grown")
def paused_node(site):
    site.sh(f"kill -STOP {(pid := site.pid('a1'))}")
    site.follow_advice("hangs")
    site.sh(f"kill -CONT {pid}")


@incident("swallowed", "hosts")
def paused_host(site):
    site.sh(f"kill -STOP {site.pid('a3')}")
    site.follow(commands_in(site.advice("swallowed"))[1])


@contextmanager
def _other_program_at(node, handle):
    """Pass the connections to a stopped node's operations port to ``handle``."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with suppress(OSError):
                handle(self.request)

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True

    with Server((node.host, node.ops_port), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


@incident("broken-off", "hosts")
def port_that_closes_connections(site):
    site.stop("a3")
    with _other_program_at(site.var.settings().node[-1], lambda connection: connection.recv(1)):
        commands = commands_in(site.advice("broken-off"))
    for command in commands:
        site.follow(command)


@incident("silent", "hosts")
def port_that_sends_an_invalid_response(site):
    (own,) = read_trust_bundle(site.node_file("a3")).credentials
    site.path("a3.pem").write_text(own.certificate + own.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(site.path("a3.pem"))

    def respond(connection):
        with context.wrap_socket(connection, server_side=True) as secured:
            secured.recv(65536)
            secured.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n?")

    site.stop("a3")
    with _other_program_at(site.var.settings().node[-1], respond):
        start = commands_in(site.advice("silent"))[0]
    site.follow(start)


@incident("unknown-host moved", "grown")
def host_name_that_is_missing_and_then_wrong(site):
    def resolve(address, *nodes):
        for node in nodes:
            site.hosts[node].run(f"sed -i /third/d /etc/hosts; echo {address} third >> /etc/hosts")

    def deploy(printed):
        site.sh("\n".join(re.findall(r"(?m)^  (?:scp|ssh) .*", printed)))

    third = site.hosts["a3"].address
    site.stop("a3")
    printed = site.stele("replace", "a3=third", "--no-wait")
    assert "add the name to DNS or /etc/hosts" in site.advice("unknown-host")
    resolve(third, *site.nodes)
    deploy(printed)
    site.wait_until_healthy()
    # While its peers reach the node, the finding is ``heard``.
    site.stop("a3")
    resolve(site.hosts["a2"].address, "a1")
    (replace,) = commands_in(site.advice("moved"))
    # It waits until its steps were taken in another terminal.
    with site.host.start(f"{replace.replace('HOST', third)} | tee printed") as replacing:
        site.wait(lambda: site.run("grep '^  ssh' printed")[0])
        deploy(site.sh("cat printed"))
        output, _ = replacing.communicate()
    assert replacing.returncode == 0, output


@incident("edge-idle", "balanced")
def load_balancer_without_nodes(site):
    def edge():
        return json.loads(site.try_stele("status", "-o", "json")[1])["edge"]

    site.stop("a1")
    site.wait(lambda: "start the nodes" not in str(edge()))
    site.follow_advice("down")
    site.wait(lambda: edge()["state"] != "ready")


@incident("unreachable no-route heard links links-of", "grown")
def network_faults(site):
    site.net.cut(site.hosts["a3"].name)
    assert "no firewall blocks" in site.advice("unreachable")
    site.net.reconnect(site.hosts["a3"].name)
    for port, code in ((8082, "heard"), (8081, "links(?:-of)?")):
        site.wait_until_healthy()
        site.block_port(site.hosts["a3"].name, port)
        assert "check the network and firewalls" in site.advice(code)
        site.unblock(site.hosts["a3"].name)
    site.hosts["a3"].power_off()
    assert "check that the host is up" in site.advice("no-route")
    site.hosts["a3"].boot()


def _expire(site, file):
    owner = file.stat()
    backdate(site.var, file, file, days_left=-1)
    os.chown(file, owner.st_uid, owner.st_gid)


@incident("barred certificate", "secure-up serve hosts service")
def expired_operator_certificate(site):
    _expire(site, site.var.credentials.cluster_file)
    site.follow_advice("barred")


@incident("barred", "secure-up serve hosts")
def expired_node_certificate(site):
    _expire(site, site.node_file("a1") if site.var.site.is_remote else site.var.node_file("a1"))
    site.follow_advice("barred")


@incident("hellos", "hosts")
def node_file_of_another_cluster(site):
    site.stop("a3")
    site.create("other")
    site.spawn("a3", "run", "other/a3.stele", "--directory", "disks/other")
    assert "its own node file from this cluster" in site.advice("hellos")
    site.stop("a3")
    site.start("a3")


def _read_with_token(site, file):
    node, authority = site.var.settings().node[0], f"{site.directory}/ca.crt"
    if not site.var.site.is_remote:
        authority = f"{site.directory}/cluster.credentials/ca.crt"
    return site.sh(
        f"curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}' --cacert {authority} "
        f'--oauth2-bearer "$(cat {file})" https://{node.host}:{node.http_port}/objects/absent'
    )


def _token_file(site, name):
    return f"/etc/stele/tokens/{name}" if site.has_service else f"{name}.token"


@incident("token-expired", "secure-up serve hosts service")
def expired_token(site):
    file = _token_file(site, "brief")
    site.stele("token", "new", "brief", "--tenant=shop", "--days=0.0001", f"--file={file}")
    site.wait(lambda: _read_with_token(site, file) != "401")
    (renew,) = (c for c in commands_in(site.advice("token-expired")) if "token renew" in c)
    site.follow(renew, FILE=file)
    assert _read_with_token(site, file) == "404"
    # The renewed token lasts for seconds too.
    site.stele("token", "revoke", "brief")
    site.sh(f"rm {file}")


@incident("rotation", "secure-up serve hosts service")
def rotation_with_a_token_in_use(site):
    file = _token_file(site, "web")
    site.stele("token", "new", "web", "--tenant=shop", f"--file={file}")
    assert _read_with_token(site, file) == "404"
    site.stele("rotate", "start")
    printed = site.stele("rotate", "finish", exit_code=1)
    (replace,) = re.findall(r"(?m)^  (stele .*token .*)", printed)
    # Only an installed host knows which file has the token.
    assert ("token renew" in replace) == site.has_service
    site.follow(replace if site.has_service else f"{replace} > {file}")
    assert _read_with_token(site, file) == "404"
    site.wait(lambda: site.try_stele("rotate", "finish")[0])
    assert _read_with_token(site, file) == "404"


@incident("rotation-missed rotation-lagging", "hosts")
def node_that_misses_a_rotation(site):
    site.stop("a3")
    site.stele("rotate", "start", "--force", exit_code=None)
    site.start("a3")
    site.follow_advice("rotation-lagging")
    site.stop("a3")
    site.stele("rotate", "finish", "--force", exit_code=None)
    site.stele("rotate", "start", "--force", exit_code=None)
    site.stele("rotate", "finish", "--force", exit_code=None)
    site.start("a3")
    site.follow_advice("rotation-missed")


def _restart_with_a_clock_to_shift(site, node=""):
    """Without a node, all processes but the test's share that clock."""
    site.prepare_clock(node)
    if isinstance(site, Up):
        # The supervisor passes its own environment to the nodes.
        site.sh("stele down --cluster data; stele up --cluster data")
    else:
        nodes = [node] if node else site.nodes
        site.stop(*nodes)
        site.start(*nodes)
    if not site.is_served:
        site.start_follower()
    site.wait_until_healthy()


@incident("clock-back", "up serve hosts", is_harmless=False)
def clock_that_was_set_back(site):
    _restart_with_a_clock_to_shift(site)
    # Until downtime is confirmed, it counts as a jump forward, which this step would only undo.
    site.stele("clocks", "--confirm")
    site.shift_clock(-60)
    site.follow_advice("clock-back")


@incident("clock", "up hosts grown", is_harmless=False)
def one_clock_that_is_ahead(site):
    _restart_with_a_clock_to_shift(site, "a3")
    site.shift_clock(60)
    assert "correct the clock" in site.advice("clock")
    site.shift_clock(0)


@incident("disk", "up serve hosts service grown", is_harmless=False)
def full_disk(site):
    data = site.data("a1")
    site.stop("a1")
    site.sh(f"cp -a {data} moved")
    site.mount_small_disk(data, 600 * 2**20)
    site.sh(f"cp -a moved/. {data}")
    site.start("a1")
    site.wait(lambda: site.try_stele("get", "-c", "all", "--key", "kept0")[0])
    _accept_copied_files(site)
    pid = site.pid("a1")
    site.sh(f"fallocate -l $(($(df -B1 --output=avail {data} | tail -n 1) - 9999999)) {data}/other")
    assert "free some space" in site.advice("disk")
    site.sh(f"rm {data}/other")
    site.wait_until_healthy()
    assert site.pid("a1") == pid


@incident("removed", "up serve service grown terminal-grown")
def files_replaced_under_a_running_node(site):
    data = site.data("a1")
    site.sh(f"cp -a {data} {data}.copy; rm -r {data}; mv {data}.copy {data}")
    _follow_repair(site, "removed")
    _accept_copied_files(site)


@incident("no-database", "up grown terminal-grown")
def lost_disk(site):
    site.stop("a1")
    site.sh(f"rm -r {site.data('a1')}")
    site.follow_advice("no-database")


def _follow_repair(site, code):
    """Without a service, a command that repairs the node of ``stele serve`` cannot start it."""
    printed = site.follow_advice(code, exit_code=None)
    # If the node has already exited, the advice is a sentence of an error.
    if found := re.search("[Ss]tart it with", printed):
        site.follow(commands_in(printed[found.end() :])[0])
    return printed


@incident("no-databases", "serve service")
def lost_disk_of_one_host(site):
    site.stop("a1")
    site.sh(f"rm -r {site.directory}/nodes")
    assert "is restored from" in _follow_repair(site, "no-databases")


@incident("no-databases", "up", is_harmless=False)
def lost_disks(site):
    site.stop(*site.nodes)
    site.sh(f"rm -r {site.directory}/nodes")
    create, restore = commands_in(site.advice("no-databases"))
    # The default ports may be in use here.
    site.follow(
        f"{create} --regions=1 --port-base={site.port_base} --config=config.toml", NEW="new"
    )
    site.follow(restore, NEW="new")
    site.directory = "new"
    site.start_follower()


@incident("recoverable", "up serve service grown terminal-grown")
def copy_of_a_running_node(site):
    """Its key files are newer than its tables. The start sets it aside, and restores the backup."""
    data = site.data("a1")
    site.sh(f"cp -a {data} torn")
    site.write()
    site.write()
    site.stop("a1")
    site.sh(f"cp -a {data}/KEYS.* torn; rm -r {data}; mv torn {data}")
    site.start("a1")
    site.wait(lambda: site.try_stele("get", "--key", "kept0")[0])
    assert "has recovered its data" in _follow_repair(site, "recoverable")
    site.sh(f"rm -r {data}/damaged-*")


@incident("copies-silent", "up hosts")
def only_intact_copy_is_down(site):
    site.stop(*site.nodes)
    _corrupt(site, "a2", "a3")
    site.start("a2", "a3")
    advice = site.advice("copies-silent")
    assert "trust" not in advice
    site.follow(commands_in(advice)[0])
    site.wait_until_healthy()
    # The old databases would make the receipts of later incidents incomplete.
    site.sh(f"rm -r {site.database('a2')}/damaged-* {site.database('a3')}/damaged-*")


def _corrupt(site, *nodes):
    """Without its log, a database cannot be rebuilt from its own files."""
    _lose_manifests(site, *nodes)
    for node in nodes:
        for file in site.path(site.database(node)).glob("[0-9]*.log"):
            file.unlink()


def _lose_manifests(site, *nodes):
    for node in nodes:
        for file in site.path(site.data(node)).rglob("MANIFEST-*"):
            file.write_bytes(bytes(file.stat().st_size))


@incident("recoverable", "up")
def all_manifests_lost(site):
    site.stop(*site.nodes)
    _lose_manifests(site, *site.nodes)
    site.start(*site.nodes)
    assert "has recovered its data" in _follow_repair(site, "recoverable")
    site.sh("rm -r " + " ".join(f"{site.database(node)}/damaged-*" for node in site.nodes))


@incident("copies-doubted", "up hosts", is_harmless=False)
def all_copies_corrupt(site):
    site.stop(*site.nodes)
    _corrupt(site, *site.nodes)
    site.start(*site.nodes)
    site.follow_advice("(?:copies-doubted|backup-closed)")


@incident("copies-doubted", "serve", is_harmless=False)
def only_copy_corrupt(site):
    """With its backup, the start would restore the node."""
    site.stop("a1")
    _corrupt(site, "a1")
    site.sh(f"stele serve {site.directory} --no-backup")
    site.follow_advice("copies-doubted")
    assert "keep it" in site.advice("aside")
    site.start("a1")


def _corrupt_record(site, node, document_id, *, is_orphan=False):
    """Change a stopped node's record. The scrub quarantines an orphan only after a purge."""
    database, document_id = site.database(node), parse_document_id(document_id)
    if site.is_secure:
        secret = bytes.fromhex(read_trust_bundle(site.var.node_file(node)).secret)
    else:
        secret = read_secret(site.var.secret_file)
    key, node_keys = record_key(document_id), NodeKeys(secret)
    record = opened_rows(site.path(database), key, node_keys)[key].replace(b"saved", b"waved")
    changes = {key: record}
    if is_orphan:
        header = bytes(8) + bytes([QuarantineState.ORPHAN])
        changes = {key: None, quarantine_key(document_id): header + record}
    put_sealed(site.path(database), changes, node_keys)
    site.sh(f"chown -R --reference {database} {database}")


def _save(site):
    """Store a document to corrupt. From their next start, the nodes check such records often."""
    site.stele("config", "set", "antientropy.interval_s", "3")
    document_id = site.stele("put", "-c", "all", content="saved").split()[0]
    site.wait_for_backup()
    return document_id


def _wait_until_repaired(site, document_id):
    """The doctor then reports the repair until the next start."""
    site.wait(lambda: site.try_stele("get", "-c", "all", document_id)[1].strip() != "saved")
    site.wait(lambda: re.findall("damage-(?:left|quar).*", site.stele("doctor", exit_code=None)))
    site.stele("config", "unset", "antientropy.interval_s")
    site.stop(*site.nodes)
    site.start(*site.nodes)


@incident("damage-left", "up hosts grown")
def corrupt_record_while_the_other_replicas_are_down(site):
    document_id = _save(site)
    site.stop(*site.nodes)
    _corrupt_record(site, "a1", document_id)
    site.start("a1")
    assert "start all other replicas and wait" in site.advice("damage-left")
    site.start("a2", "a3")
    _wait_until_repaired(site, document_id)


@incident("damage-left", "up serve hosts service")
def corrupt_record_on_all_replicas(site):
    document_id = _save(site)
    site.stop(*site.nodes)
    for node in site.nodes:
        _corrupt_record(site, node, document_id)
    site.start(*site.nodes)
    site.wait(lambda: site.try_stele("get", "-c", "all", "--key", "kept0")[0])
    site.follow_advice("damage-left")
    _wait_until_repaired(site, document_id)


@incident("damage-quarantined", "up serve hosts service")
def quarantined_records(site):
    restored, given_up = _save(site), _save(site)
    site.stop(*site.nodes)
    for node in site.nodes:
        for document_id in (restored, given_up):
            _corrupt_record(site, node, document_id, is_orphan=True)
    site.start(*site.nodes)
    restore, give_up = commands_in(site.advice("damage-quarantined"))
    site.wait(lambda: site.try_stele("get", "-c", "all", "--key", "kept0")[0])
    site.follow(give_up, ID=given_up)
    site.follow(restore)
    site.stele("get", "-c", "all", given_up, exit_code=1)
    _wait_until_repaired(site, restored)


@incident("backup-ahead", "serve", is_harmless=False)
def rolled_back_host_served_as_is(site):
    site.snapshot()
    site.roll_back()
    site.sh(f"{site.serve_command} --as-is")
    site.follow_advice("backup-ahead")
    _accept_copied_files(site)


@incident("backup-closed backup-ahead", "up hosts", is_harmless=False)
def all_disks_rolled_back(site):
    site.snapshot()
    site.roll_back()
    site.start(*site.nodes)
    site.follow_advice("backup-(?:closed|ahead)")
    _accept_copied_files(site)


def _accept_copied_files(site):
    while "[copy]" in site.stele("doctor", exit_code=None):
        site.follow(commands_in(site.advice("copy"))[-1])


@incident("backup-damaged", "up serve hosts service")
def corrupt_backup(site):
    # The follower would heal its backup before the doctor is asked.
    site.sh(f"kill -STOP {(follower := site.follower_pid())}")
    files = (file for file in site.path(site.backup).glob("*/*") if "index" not in file.name)
    flip_bit(max(files, key=lambda file: file.stat().st_size), 800)
    site.stele("backup", "verify", site.backup, exit_code=1)
    heal = commands_in(site.advice("backup-damaged"))[0]
    site.sh(f"kill -CONT {follower}")
    site.follow(heal)
    site.stele("backup", "verify", site.backup)


@incident("region-silent region-lost", "two-regions distant-hosts")
def paused_region(site):
    """An outage of seconds gets no irreversible advice."""
    site.sh(f"kill -STOP {(pid := site.pid('b1'))}")
    assert "check that its hosts are up" in site.advice("region-(?:silent|lost)")
    assert "check that its hosts are up" in site.advice("region-lost")
    assert "region gone" not in site.stele("doctor", exit_code=1)
    site.sh(f"kill -CONT {pid}")


@incident("regions-gone", "two-regions distant-hosts", is_harmless=False)
def regions_that_declared_each_other_gone(site):
    site.stop("b1")
    site.stele("region", "gone", "b", "--yes", exit_code=None)
    site.stop("a1")
    site.start("b1")
    site.wait(lambda: "notified: b1" not in site.try_stele("region", "gone", "a", "--yes")[1])
    site.start("a1")
    # The advice starts with b until a1 has learned that its own region is gone.
    back = commands_in(site.advice("regions-gone"))[0]
    first, second = "ab" if " back a" in back else "ba"
    site.follow(back, exit_code=None)
    site.follow(back.replace(f" back {first}", f" back {second}"), exit_code=None)
    trust = commands_in(site.advice("copies-doubted"))[-1]
    site.follow(commands_in(site.follow(trust, exit_code=1))[0])
