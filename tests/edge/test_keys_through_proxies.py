"""Every call of every client names the same key through real proxies, with their default rules."""

from contextlib import closing, contextmanager
from hashlib import sha256

import pytest
import stele

from scripts.stage.balancers import ENVOY, HAPROXY, running, running_balancer
from scripts.stage.cluster import REUSE_CONFIG, LocalCluster, call, wait_until
from scripts.stage.ports import free_ports
from tests.clients.drivers import AsyncPythonDriver, Failure, JavaScriptDriver, PythonDriver
from tests.support.tools import require

pytestmark = pytest.mark.xdist_group("keys through proxies")

KEYS = (
    *(".", "..", "/", "//", "a/b", "/a", "a/", "a//b", "a/./b", "name/../code/bob", "../../take"),
    *("a\\b", "\\..\\a", "q3Zk//Vw+==", "%", "%2F", "%252F", "%2e%2e/a", "%zz", "a+b", "a b"),
    *(" a ", "a?b=c", "a&key=b", "a&erase=true", "a#b", "a;b=c", "a,b", '"a"', "'a'", "<a>"),
    *("{a}|^`", "*", "_", "_bulk", "take", "a\tb", "a\r\nb", "a\0b", "\x7f"),
    *("\u00e9", "e\u0301", "世界", "🔑", "k" * 255, "é" * 127, "%" * 255),
)
#: nginx rewrites a path only under a subpath, so CI has that case.
PROXIES = (
    "nginx/stele",
    *(
        pytest.param(name, marks=pytest.mark.long)
        for name in ("nginx", "apache2", "apache2/stele", ENVOY, HAPROXY)
    ),
)
NGINX = """
daemon off;
master_process off;
pid {directory}/nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path {directory}/body;
    proxy_temp_path {directory}/proxy;
    fastcgi_temp_path {directory}/fastcgi;
    uwsgi_temp_path {directory}/uwsgi;
    scgi_temp_path {directory}/scgi;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass {node}; }}
        location /stele/ {{ proxy_pass {node}/; }}
    }}
}}
"""
APACHE = """
ServerName localhost
Listen 127.0.0.1:{port}
PidFile {directory}/apache.pid
DefaultRuntimeDir {directory}
ErrorLog /dev/stderr
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule proxy_module /usr/lib/apache2/modules/mod_proxy.so
LoadModule proxy_http_module /usr/lib/apache2/modules/mod_proxy_http.so
User #65534
Group #65534
ProxyPass /stele/ {node}/
ProxyPass / {node}/
"""
WEB_SERVERS = {
    "nginx": (NGINX, ["-e", "stderr", "-c"]),
    "apache2": (APACHE, ["-X", "-f"]),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    config = '[storage]\nballast_bytes = 0\nfsync = "os"\n' + REUSE_CONFIG
    directory = tmp_path_factory.mktemp("cluster")
    with closing(LocalCluster(directory, nodes=1, config=config, edge=True)) as started:
        started.up()
        yield started


def is_serving(url):
    try:
        return call("GET", f"{url}/openapi.json").status == 200
    except OSError:
        return False


@contextmanager
def web_server(name, node, directory):
    template, options = WEB_SERVERS[name]
    (port,) = free_ports(1)
    file, url = directory / f"{name}.conf", f"http://127.0.0.1:{port}"
    file.write_text(template.format(directory=directory, port=port, node=node))
    with running([require(name), *options, str(file)], directory / f"{name}.log"):
        wait_until(lambda: is_serving(url))
        yield url


@pytest.fixture(scope="module", params=PROXIES)
def proxy_url(request, cluster, tmp_path_factory):
    name, slash, subpath = request.param.partition("/")
    directory = tmp_path_factory.mktemp(name)
    require(name)
    if name in WEB_SERVERS:
        with web_server(name, cluster.http_url("a1"), directory) as url:
            yield url + slash + subpath
    else:
        with running_balancer(name, cluster.second_edge, directory) as balancer:
            balancer.wait_for(cluster.nodes)
            yield balancer.url


@pytest.fixture(
    params=[
        PythonDriver,
        AsyncPythonDriver,
        pytest.param(JavaScriptDriver, marks=pytest.mark.needs("node")),
    ],
    ids=["python", "asyncio", "javascript"],
)
def client(request, proxy_url):
    with closing(request.param()) as driver:
        assert driver.connect(proxy_url) is None
        yield driver


def succeeded(result):
    assert not isinstance(result, Failure)
    return result


def test_every_call_names_the_key_that_it_was_given(cluster, client, request):
    """A client without a proxy checks each step. The cases share the keys, and leave them free."""
    with stele.Client(cluster.http_url("a1"), session=False, deadline_s=60) as direct:

        def contents():
            found = direct.get_many(keys=KEYS)
            return [None if isinstance(item, stele.Deleted) else item.content for item in found]

        values = [f"{request.node.name} {number}" for number in range(len(KEYS))]
        for ending in ("take", "delete", "delete_keys"):
            ids = [
                succeeded(client.put(value, key=key, create_only=ending == "take"))["id"]
                for key, value in zip(KEYS, values, strict=True)
            ]
            assert contents() == values
            if ending == "delete":
                assert [succeeded(item)["id"] for item in client.get_keys(KEYS)] == ids
                for key, value, stored in zip(KEYS, values, ids, strict=True):
                    assert succeeded(client.get({"key": key}))["content"] == value
                    # A create that repeats the key's document finds it.
                    assert succeeded(client.create(value, key=key))["id"] == stored
                    checksum = sha256(value.encode()).hexdigest()
                    succeeded(client.delete({"key": key}, if_match=checksum))
            elif ending == "take":
                assert [succeeded(client.take({"key": key}))["content"] for key in KEYS] == values
            else:
                pairs = zip(KEYS, values, strict=True)
                repeats = client.create_many([{"content": v, "key": key} for key, v in pairs])
                assert [succeeded(item)["id"] for item in repeats] == ids
                assert client.delete_keys(KEYS) == [None] * len(KEYS)
            assert contents() == [None] * len(KEYS)
