"""Development scripts: benchmarks, fault injection, packaging and a demo.

Most of them start a local cluster and act as its clients. ``stage`` has their shared parts.
"""
