"""The load balancer in front of the nodes.

    policy.py    what it does with a request, whichever program it is
    envoy.py     that policy as a configuration of Envoy; envoy_replies.py has its error responses
    haproxy.py   that policy as a configuration of HAProxy

The rule: what may have been carried out is repeated only if it may be carried out twice.
"""
