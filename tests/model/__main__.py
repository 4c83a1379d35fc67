"""Searches scopes of the model, and prints their faults. Exits with 1 if one is not accepted."""

import argparse
import sys
import time

from tests.model.scopes import SCOPES
from tests.model.search import Search


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model", description=__doc__)
    parser.add_argument("scopes", nargs="*", metavar="SCOPE", help=", ".join(SCOPES))
    parser.add_argument("--traces", action="store_true", help="also trace the accepted losses")
    arguments, has_failed = parser.parse_args(), False
    if unknown := [name for name in arguments.scopes if name not in SCOPES]:
        parser.error(f"there is no scope {unknown[0]}; use one of: {', '.join(SCOPES)}")
    for name in arguments.scopes or SCOPES:
        started_s = time.process_time()
        search = Search(SCOPES[name]).run()
        print(f"{name}: {search.state_count:,} states, {time.process_time() - started_s:.1f} CPU s")
        for fault in search.faults:
            if fault in SCOPES[name].accepted_losses:
                print("accepted:", search.trace(fault) if arguments.traces else fault, flush=True)
            else:
                print("FAULT:", search.trace(fault), flush=True)
                has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
