"""Assigns tenants and subjects to the documents of all clients, so that erasures can select them.

In a history with homes, it assigns those too.

A key's name shows its tenant. Any other label is drawn when its content is first sent, so a retry
has the same labels as its first attempt.
"""

from functools import cache
from random import Random

import msgspec

from docservice.tenants import DEFAULT_TENANT
from kvnode.model.subjects import SubjectHasher
from kvnode.topology.ids import derive_tenant_id_xor_mask, xor_id_with_tenant_mask
from tests.simulation.machine import SECRET

CLUSTER_ID = "5e" * 16
TENANTS = (DEFAULT_TENANT, "shop", "bank")
#: All tenants use the same subjects.
SUBJECTS = ("anna", "bob", "carl")
_SUBJECT_COUNTS = (0, 1, 1, 1, 2)
_TENANT_SEPARATOR = " of the tenant "


class Label(msgspec.Struct, frozen=True):
    """Whose data a document holds."""

    tenant: str = DEFAULT_TENANT
    subjects: tuple[str, ...] = ()

    @property
    def subject_hashes(self):
        return hasher_of(self.tenant).hash_all(self.subjects) if self.subjects else ()

    def is_selected_by(self, tenant, subject_hash):
        """Whether the erasure of a subject, or for None of a tenant, concerns the document."""
        return self.tenant == tenant and subject_hash in (None, *self.subject_hashes)


class Labels:
    """The labels of one cluster's documents."""

    def __init__(self):
        #: The source of new labels. Without one, documents have no subjects, and no named tenant.
        self.chance = None
        self.by_content = {}
        self._tenant_by_name = {}
        self._homes, self._home_seed = (None,), 0

    def give_homes(self, regions, seed):
        """Let most new documents have one of these regions as their home."""
        self._homes, self._home_seed = (*regions, *regions, None), seed

    def home_of(self, content):
        return Random(f"{self._home_seed}/{content}").choice(self._homes)

    def of(self, content, key):
        """Return the label of a create."""
        if content not in self.by_content:
            chance = self.chance
            subjects = chance.sample(SUBJECTS, chance.choice(_SUBJECT_COUNTS)) if chance else ()
            tenant = chance.choice(TENANTS) if chance else DEFAULT_TENANT
            self.by_content[content] = Label(tenant, tuple(subjects))
        label = self.by_content[content]
        if key is not None:
            label = self.by_content[content] = Label(tenant_of_key(key), label.subjects)
        return label

    def key(self, name):
        """Return the key that clients use for a name."""
        if name not in self._tenant_by_name:
            self._tenant_by_name[name] = self.chance and self.chance.choice(TENANTS)
        tenant = self._tenant_by_name[name]
        return f"{name}{_TENANT_SEPARATOR}{tenant}" if tenant else name


def tenant_of_key(key):
    return key.partition(_TENANT_SEPARATOR)[2]


@cache
def hasher_of(tenant):
    return SubjectHasher(SECRET, bytes.fromhex(CLUSTER_ID), tenant)


def masked(document_id, tenant):
    """Convert the id that a tenant sees to the stored id, or back."""
    if not tenant:
        return document_id
    return xor_id_with_tenant_mask(document_id, derive_tenant_id_xor_mask(SECRET, tenant))
