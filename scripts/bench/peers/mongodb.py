"""Three MongoDB servers, which ``scripts.bench.verbs`` joins into a replica set with its client."""

import shutil

from scripts.bench.load import Endpoint
from scripts.bench.peers.hosting import COPIES, HOST, Host, Store, with_version
from scripts.bench.servers import Servers, Work
from scripts.stage.ports import free_ports


def missing() -> str:
    return "" if shutil.which("mongod") else "MongoDB is not installed: `conda install mongodb`"


async def start(host: Host) -> list[Store]:
    ports, pids = free_ports(COPIES), []
    for port in ports:
        # By default, each server would take half of the machine's memory.
        command = f"""mongod --replSet bench --bind_ip {HOST} --port {port} --nounixsocket
            --dbpath . --wiredTigerCacheSizeGB 0.5"""
        pids.append(host.run(f"mongodb-{port}", *command.split()))
    works = {"create-2": Work([Endpoint(HOST, port) for port in ports], iter(()))}
    return [Store(with_version("MongoDB", "mongod"), Servers(pids), works)]
