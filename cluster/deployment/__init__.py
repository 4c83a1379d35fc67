"""Describes how a cluster is run, and how a command reaches it.

paths.py          the paths of an installed host, and the defaults that they give every command
operator_file.py  checks the certificate in an operator's file
access.py         attaches that file's credentials to the settings of the nodes
"""
