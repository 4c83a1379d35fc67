"""Shared parts of scripts and tests that use real processes: a local cluster, load and faults.

cluster.py     a local cluster that ``stele up`` starts
proxied.py     a local cluster whose nodes connect through the proxies of proxy.py
mixed.py       a local cluster of different releases, which releases.py builds
workload/      clients that send every kind of request, and record a history
load.py        starts the workload here, on a test host or in a container
final.py       reads back, probes and searches the files after the last fault
checker.py     judges a history; disruptions.py says which faults excuse a stale read
report.py      prints progress and findings   search.py    searches files for erased content
faults.py      injects faults into nodes and the network between them
play.py        runs steps under load, and reports what the clients observed
balancers.py   starts Envoy or HAProxy        disks.py     small disks for full-disk tests
processes.py   lists and kills processes      quantile.py  latency quantiles
s3.py          starts MinIO                   sickness.py  sick disks and lost packets
ports.py       reserves ports for the servers of other projects
expect.py      fails a script if a condition does not hold
certificates.py  issues certificates that have expired, or soon will
"""
