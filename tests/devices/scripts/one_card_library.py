"""All operations and strategies in a script; each rank saves what it finds. Argument: FOLDER."""

import pickle
import sys
from pathlib import Path

import torch

import dectool
from tests.devices import one_card, programs

one_card.prepare_stub()
comm = dectool.init()
where = str(torch.zeros(1, device="cuda").device)
found = {"operations": programs.operations(comm, where), "windows": programs.windows(comm, where)}
for strategy in programs.list_strategies():
    comm.barrier()
    start = comm.now()
    found[repr(strategy)] = programs.measure_training(comm, where, strategy), comm.now() - start
Path(sys.argv[1], f"{comm.rank}.pickle").write_bytes(pickle.dumps(found))
