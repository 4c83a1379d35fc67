"""Measures a host that runs for years without an operator.

age.c           a preloaded library that makes time pass for a process
clock.py        starts a script under it, and advances the time
application.py  a shop's logins, sessions and account deletions
aging.py        ``make faults NAME=aging``: one host for 830 days, and its restores
meter.py        counts the requests and bytes on their way to an S3 server
bill.py         ``make s3-cost``: what an idle and a busy host send to their bucket
"""
