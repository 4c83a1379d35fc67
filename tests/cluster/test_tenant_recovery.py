"""``stele recover`` creates no copy that its tenant cannot read."""

import json

import stele


def test_tenants_document_is_recovered_only_for_that_tenant(make_cluster):
    cluster = make_cluster(nodes=1)
    cluster.stele("up", "--secure", *cluster.up_options)
    root = cluster.var.credentials.root
    token = cluster.stele("token", "new", "shop", "--tenant", "eu").stdout.strip()
    with stele.Client(
        f"https://127.0.0.1:{cluster.port_base + 101}", token=token, ca=root / "ca.crt"
    ) as shop:
        own = shop.create("text").id
        shop.delete(own)
        owners = json.loads(cluster.stele("owners", own, "--tenant", "eu", "-o", "json").stdout)
        assert "'eu'" in cluster.stele("recover", owners["stored_id"], exit_code=1).stderr
        copy = json.loads(cluster.stele("recover", own, "--tenant", "eu", "-o", "json").stdout)
        assert shop.get(copy["id"]).content == "text"
