"""Follows the guide on stock Debian under a real systemd: ``make faults NAME=guide``.

machines.py      containers that boot Debian, on a private network
distance.py      a second network, behind a link with a delay
setting.py       the hosts, the backup's storage and the application of one scenario
application.py   an application that keeps its token, its CA and its data
story.py         installation, reboot, restore, growth, and the loss of one host or of all
regions.py       growth to a second region, and the loss of the first one
faults.py        rejected and killed installations, and an S3 server that is not trusted
upgrade.py       upgrades of hosts that the last release has installed, and their rollback

The hosts have no ``python3-venv``. After each step, the application logs in, erases a person until
that is ``backed_up``, and checks all earlier people. A command that succeeds may print only a
warning that applies. The scenario with MinIO over TLS needs ``openssl``.
"""
