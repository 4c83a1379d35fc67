"""No response of a real node may be cached. tests/http/test_secrecy.py has the document routes."""

import re
from http.client import HTTPConnection
from urllib.parse import urlsplit

from kvnode.views import routes
from scripts.stage.cluster import call


def cache_control(method, url, path):
    """Only the headers are read, because some routes stream their response."""
    connection = HTTPConnection(urlsplit(url).netloc, timeout=60)
    try:
        connection.request(method, path)
        return connection.getresponse().headers.get_all("Cache-Control")
    finally:
        connection.close()


def test_no_read_of_either_port_may_be_cached(single):
    api, operations = single.http_url("a1"), single.ops_url("a1")
    document_id = call("PUT", f"{api}/objects/uncached", "secret").json["id"]
    reads = [
        re.sub("{.*?}", document_id, route.path)
        for route in vars(routes).values()
        if isinstance(route, routes.AdminRoute) and route.method == "GET"
    ]
    requests = [
        *(("GET", operations, path) for path in reads),
        *(("GET", operations, path) for path in ("/ui", f"/ui/inspect/{document_id}", "/metrics")),
        ("POST", operations, routes.BACKUP_QUERY.path),
        # The native core writes these responses.
        *(("GET", api, path) for path in (f"/documents/{document_id}", "/documents?key=uncached")),
    ]
    assert [request for request in requests if cache_control(*request) != ["no-store"]] == []
