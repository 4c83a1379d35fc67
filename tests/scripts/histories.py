"""Builds made-up histories for the checker in ``scripts.stage``."""

from scripts.stage.workload.history import Document, Effect, Operation, Quorum, Result, Secret
from scripts.stage.workload.target import Target

TARGET = Target(http={"a": []}, retention_s=100.0, clock_skew_s=0.5)
OK, NOT_FOUND, GONE, NO_VALUE, IN_USE, NOT_APPLIED, UNKNOWN, UNEXPECTED = Result
WEAK, REGION, EVERYWHERE = Quorum


def request(effect):
    def build(result=OK, value="", *, tenant="shop", **fields):
        document = Document(tenant, "key", True, "a")
        defaults = {"kind": effect.value, "region": "a", "quorum": REGION}
        return {"effect": effect, "document": document, "result": result, "value": value} | (
            defaults | fields
        )

    return build


create, read, delete, erase, take = map(request, Effect)


def of_secret(step):
    return step | {
        "document": Document("shop", "s", False, "a", "", Secret()),
        "quorum": EVERYWHERE,
    }


def status(reported):
    result = {"waiting": OK, "unknown": NO_VALUE}.get(reported, GONE)
    return of_secret(read(result, status=reported))


def withdraw(result=OK, reported="withdrawn"):
    return of_secret(take(result, is_withdrawal=True, status=reported))


def final(step):
    return step | {"is_final": True}


def history(*steps):
    """Run the steps one second apart. A list is a race, and a number is a pause."""
    operations, now_s = [], 0.0
    for step in steps:
        if isinstance(step, int):
            now_s += step
            continue
        racers = step if isinstance(step, list) else [step]
        operations += [Operation(started_s=now_s, ended_s=now_s + 0.9, **each) for each in racers]
        now_s += 1
    return operations


X, Y = create(OK, "x"), create(OK, "y")
