"""Scrapes the metrics of a real node."""

import re

from scripts.stage.cluster import call


def exposed(cluster, node):
    """Return a node's metrics as the text that Prometheus scrapes."""
    return call("GET", f"{cluster.ops_url(node)}/metrics").body.decode()


def metrics(cluster, node):
    """Values by name with labels."""
    samples = re.findall(r"^([a-z_]+(?:\{.*\})?) (\S+)$", exposed(cluster, node), re.MULTILINE)
    return {name: float(value) for name, value in samples}
