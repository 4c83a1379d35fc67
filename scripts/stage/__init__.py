"""Shared parts of scripts and tests that use real processes: a local cluster, load and faults.

cluster.py     a local cluster that ``stele up`` starts
proxied.py     a local cluster whose nodes connect through the proxies of proxy.py
load.py        clients that generate load and verify the results
faults.py      injects faults into nodes and the network between them
play.py        runs steps under load, and reports what the clients observed
balancers.py   starts Envoy or HAProxy       disks.py     small disks for full-disk tests
processes.py   lists and kills processes     quantile.py  latency quantiles
"""
