"""The keys of a backup, and its encryption.

key_file.py      reads and creates ``backup.key``
pasted.py        repairs a recovery key that has lost its form
key_errors.py    explains an invalid key file
recovery_key.py  the key file with the cluster secret
encryption.py    streams in the age format
chunks.py        the intact chunks of a damaged age file
"""
