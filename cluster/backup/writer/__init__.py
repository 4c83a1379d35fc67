"""Updates a backup. A run and a follower share all but the last two groups of files.

target.py         the open backup; only it writes a manifest or deletes a file
updating.py       copies the cluster's changes into a new layer
comparing.py      finds those changes, and returns facts about what the cluster lacks
working_index.py  the index as a comparison changes it
verdict.py        judges the facts: complete, incomplete, or the cluster is behind
lineage.py        the commit number, which reveals a rollback

cleaning.py       a clean-up, which runs the next three and merges layers
erasing.py        removes erased, expired and purged content
compacting.py     drops the tombstones and index entries that nothing needs any more
reencrypting.py   encrypts an old backup, and rotates keys

healing.py        replaces a damaged backup, if the cluster has all of it
salvaging.py      rewrites its readable lines with a new index

taking.py         a run: one update and one clean-up, without pauses
forgetting.py     a run after an erasure
running.py        a run's connections, clock and progress bar

following.py      a follower, which keeps a backup seconds behind
closing.py        closes a cluster that lacks the backup's deletes or revocations
suspicion.py      when it searches its backup for damage
follow_loop.py    divides its time among updates, clean-ups and pauses
follow_process.py its key file, connections and signals
"""
