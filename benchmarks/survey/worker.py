"""The process that runs the survey's loads with one version of distlog.

Its argument is the JSON of a `Workbench`'s arguments.  Each line of its input names a load, a side
and a count.  It answers with the CPU time of the client and of the servers, and the elapsed time.
"""

import asyncio
import json
import logging
import sys

from benchmarks.survey import commands, consumers, formats, records
from benchmarks.survey.workbench import Workbench

SECTIONS = {
    "writes": records.WRITES,
    "reads": records.READS,
    "embedded": records.EMBEDDED,
    "groups": consumers.GROUPS,
    "tables": consumers.TABLES,
    "jobs": consumers.JOBS,
    "schemas": formats.SCHEMAS,
    "frames": formats.FRAMES,
    "imports": commands.IMPORTS,
    "commands": commands.COMMANDS,
    "administration": commands.ADMINISTRATION,
}
LOADS = {load.label: load for section in SECTIONS.values() for load in section}


def main(arguments: str) -> None:
    with Workbench(*json.loads(arguments)) as workbench:
        # The client logs each dead letter.
        logging.basicConfig(filename=workbench.directory / "client.log")
        for line in sys.stdin:
            label, side, count = json.loads(line)
            # No load pays for making its input.
            workbench.prepare(count)
            result = getattr(LOADS[label], side)(workbench, count)
            if asyncio.iscoroutine(result):
                asyncio.run(result)
            print(json.dumps(workbench.cost_s), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
