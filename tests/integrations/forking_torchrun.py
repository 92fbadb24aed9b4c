"""``python -m tests.integrations.forking_torchrun MODULES ARGUMENTS``: torchrun with forked ranks.

It first imports the comma-separated modules, so that no rank has to.
"""

import importlib
import runpy
import sys
from pathlib import Path


def main():
    for name in ["torch._dynamo", *filter(None, sys.argv.pop(1).split(","))]:
        importlib.import_module(name)
    # Unlike python SCRIPT, --run-path does not put the script's folder on the path.
    sys.path.insert(0, str(Path(__file__).with_name("scripts")))
    # DDP's destructor holds the GIL while it waits for Gloo's threads, which may need the GIL to
    # free a tensor. So a script's globals stay alive until its process ends.
    kept = []
    run_path = runpy.run_path
    runpy.run_path = lambda *args, **named: kept.append(run_path(*args, **named))
    importlib.import_module("torch.distributed.run").main()


if __name__ == "__main__":
    main()
