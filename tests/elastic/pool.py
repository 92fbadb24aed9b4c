"""Processes that each create a new worker for every program; a fork would take ten times longer."""

from __future__ import annotations

import multiprocessing
import pickle
import tempfile
from concurrent.futures import ProcessPoolExecutor

import numpy as np

import dectool
from dectool._runtime._pool import BaseCluster
from dectool.backends._jobs._failure import Failure, error_of
from dectool.backends._jobs._pickling import dumps, pack_job, unpack_job, unpack_values
from dectool.backends.elastic._child import describe_failure, run_program
from dectool.backends.elastic._options import Location
from dectool.backends.elastic._worker import Worker, WorkerProcess
from dectool.communicator import Outcome, seeded_process


class Silent(WorkerProcess):
    def report(self, event):
        pass

    def report_stall(self, start, end):
        pass

    def end(self, *, restarts):
        raise AssertionError("no worker is left out in these runs")


def work(rank, job, directory):
    program, args, settings = unpack_job(job)
    options = dectool.Elastic(gossip_timeout=60, collective_timeout=60)._options
    location = Location("directory", (), directory)
    worker = Worker(rank, rank, options, settings, location, None, directory, Silent())
    try:
        with seeded_process(settings.seed, rank), np.errstate(all="ignore"):
            return dumps(run_program(worker, program, args))
    except Exception as error:
        return dumps(describe_failure(error, worker))
    finally:
        worker.mailbox.close()


class Pool(BaseCluster):
    backend = "elastic"

    def __init__(self, size):
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__, "dectool.testing.strategies", "torch._dynamo"])
        self.executors = [ProcessPoolExecutor(1, context) for _ in range(size)]

    def execute(self, program, args, settings):
        job, ranks = pack_job(program, args, settings), range(settings.size)
        with tempfile.TemporaryDirectory() as directory:
            futures = [self.executors[rank].submit(work, rank, job, directory) for rank in ranks]
            shares = [pickle.loads(future.result()) for future in futures]
        if failures := {rank: one for rank, one in enumerate(shares) if isinstance(one, Failure)}:
            raise error_of(failures, settings.size, {})
        return Outcome(
            unpack_values([one.value for one in shares]),
            [one.seconds for one in shares],
            unreceived=[lost for one in shares for lost in one.unreceived],
        )

    def close(self):
        for executor in self.executors:
            executor.shutdown()
