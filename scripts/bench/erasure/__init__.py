"""The cost of erasure, and of the sealing behind it.

``scripts.erasure`` checks that erasure is complete.

requests.py   the CPU time of the requests that seal and open rows: ``make bench ONLY=sealing``
exposure.py   how long a key still opens a secret that was taken: ``make faults NAME=exposure``
isolation.py  what the erasures of one tenant cost another: ``make faults NAME=isolation``
pacing.py     the latency of requests at a fixed rate
"""
