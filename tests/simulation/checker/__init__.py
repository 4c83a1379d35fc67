"""Simulated clients, and a checker for the responses that they received.

``workload`` sends requests, ``history`` records them with their responses, and ``checks`` finds
invariant violations in that history. ``outcomes`` has the checks that rejections are true, and
``generations`` has those of keys that are reused, for which ``holdings`` records what each disk
had. ``waits`` checks that nothing is erased after its client's deadline. ``secrets`` judges the
separate history of secrets. ``scripts.exemptions`` lists the documented limits that the checks
accept.
"""
