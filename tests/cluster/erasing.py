"""Runs ``stele erase`` against a real cluster."""

import json


def erase(cluster, *arguments, exit_code=0):
    words = map(str, arguments)
    return json.loads(cluster.stele("erase", *words, "-o", "json", exit_code=exit_code).stdout)
