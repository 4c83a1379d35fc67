"""Creates secure clusters on several hosts, and adds, replaces and removes their nodes.

    members.py      adds, replaces and removes nodes while the cluster runs
    self_restart.py  makes running nodes restart themselves
    growth.py       gives the node of ``stele serve`` its first peers
    joining.py      prints the steps for new and replaced hosts, and waits for them
    rejoining.py    replaces that first host after its loss
    renewed_tokens.py  lets that replacement renew the lost host's token files
    addresses.py    finds the address at which other hosts reach this one
    settings.py     changes settings while the cluster runs
    rotation.py     replaces the CA and the signing secret while the cluster runs
    rotation_status.py  finds the processes that lag, and the tokens that need replacing

Invariant: a host needs only one file, which is never edited by hand.
"""
