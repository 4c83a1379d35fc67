"""A whole cluster in one process and in virtual time, repeatable from a seed.

The world:

    loop.py        the event loop, which decides what runs next and what time it is
    processes.py   processes that can be killed or paused, and their tasks
    network.py     links and faults between machines           flow.py      one direction
    transport.py   one end of a connection
    ports.py       clocks and randomness                       disk.py      disks and their space
    trace.py       all events of a run, as a digest

The cluster: ``machine.py`` runs production code on one machine, ``cluster.py`` joins the machines.
``leveldb.py`` gives the machines real files in place of disks in memory, and ``formats.py`` an
older cluster format.

Requests and faults: ``clients.py`` and ``checker`` send requests, and ``programs.py`` does so with
the Python client; ``subject_readers.py`` fetches subjects; ``nemesis.py``, ``strikes.py`` and
``changes.py`` inject faults and layout changes; ``region_changes.py`` adds and retires regions;
``conditions.py`` and ``sizes.py`` vary the
settings of a whole run; ``plan.py`` selects faults; ``erasers.py`` and ``operators.py`` run
commands, through ``commands.py``; ``swarm.py`` draws all that from a seed, and ``histories.py``
plays it. ``secret_clients.py`` sends the requests for secrets, and ``secret_workload.py`` draws
them. ``lookups.py`` reads new documents in other regions, and ``following`` runs the follower of a
backup.

Checks: ``invariants.py`` watches every commit, with ``atlas.py`` and ``erasure_marks.py``;
``reachability.py`` decides whether a request was cut off from its replicas;
``convergence.py`` waits until replicas agree, and ``progress.py`` then uses every key and document;
``run.py`` runs and checks a scenario, and ``messages.py`` helps to explain a failure.
``sometimes.py`` counts rare paths, ``ablations`` removes safeguards, and ``crash_points.py`` cuts
operations short.

The ``test_*.py`` files are directed scenarios, and ``support`` has the steps that they share.

The rule: nothing depends on real time, addresses or hashes, so equal seeds give equal runs.
"""
