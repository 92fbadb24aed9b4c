"""Real workers on the virtual kernel, with their launchers, an operator and the faults."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NoReturn
from unittest import mock

import dectool
from dectool.backends._jobs import _records
from dectool.backends.elastic import _child, _failures, _state_transfer, _worker
from dectool.backends.elastic._errors import RunFinishedError
from dectool.backends.elastic._events import LOSSES, VERDICTS, LogEntry, logger
from dectool.backends.elastic._options import Location
from dectool.backends.elastic._rendezvous import name_ending
from dectool.backends.elastic._store import RUN, StoreUnreachableError
from dectool.communicator import Settings
from dectool.optim._recovery import _checkpointer
from tests.elastic.virtual import program, schedule as times
from tests.elastic.virtual.disks import Disks
from tests.elastic.virtual.kernel import Kernel, Killed, Process, Thread
from tests.elastic.virtual.network import MemorySockets, Network, create_keys
from tests.elastic.virtual.schedule import IN_PROGRAM, STEPS, TIMEOUT, Fault, Schedule

LIMIT = 150.0
"""Time after which a run counts as hung [s]; it takes 10 s without faults."""

PIECE, WINDOW = 256, 2
"""Those of a transfer, small enough for the program's state to need several round trips."""

OPTIONS = dectool.Elastic(
    gossip_timeout=times.GOSSIP_TIMEOUT,
    collective_timeout=TIMEOUT,
    progress_timeout=times.PROGRESS_TIMEOUT,
    store_timeout=times.STORE_TIMEOUT,
    shutdown_timeout=times.SHUTDOWN_TIMEOUT,
    queue_bytes=1 << 20,
    name="run",
)._options
_LOCATION = Location("etcd", (("memory", 0),), "run")
_MODULES = [
    one for name, one in sys.modules.items() if name.startswith("dectool.backends.elastic.")
]


class InjectedError(Exception):
    """The program's own exception."""


class ProgramExit(BaseException):
    """Makes the program return early."""


class Life(Process, _worker.WorkerProcess):
    """One process in a slot, and the record of what has happened to it.

    Attributes:
        began, ended: Times [s].
        ending: How it has ended: "finished", "left" by its own decision, or else.
        steps: The time at which it began each step.
        hits: The faults that have hit it.
        senders: The processes that have begun to send it a state, by their first packet.
    """

    def __init__(self, world: World, rank: int) -> None:
        super().__init__()
        self.world, self.rank, self.number = world, rank, len(world.lives)
        self.machine, self.has_vanished = world.schedule.machines[rank], False
        self.began, self.ended, self.ending = world.kernel.now, None, None
        self.start, self.worker, self.donor, self.cause = -1, None, None, ""
        self.steps: dict[int, float] = {}
        self.hits: list[str] = []
        self.senders, self.has_completed = dict[tuple[int, int], Life](), False
        self.is_interrupted = False
        self.signaled_at: float | None = None

    def __repr__(self) -> str:
        return f"rank {self.rank} (start {self.start})"

    @property
    def generation(self) -> int | None:
        return None if self.worker is None else self.worker.generation.number

    def run(self) -> None:
        world = self.world
        try:
            arguments = (
                world.disks.describe_site(OPTIONS, self),
                world.settings,
                _LOCATION,
                None,
                "",
                self,
            )
            self.worker = _worker.Worker(self.rank, 0, *arguments)
            result = _child.run_program(self.worker, self._train, ())
        except Killed:
            raise
        except BaseException as error:
            self.cause = repr(error)
            if self.worker is not None:
                self.worker.abandon(error)
                self.worker.close_training(finished=False)
            expected = {RunFinishedError: "late", StoreUnreachableError: "cut off"}
            ending = "raised" if isinstance(error, InjectedError) else expected.get(type(error))
            world.bury(self, ending or ("asked" if world.disks.answer(self, error) else "failed"))
        else:
            self.is_interrupted = result is None or result.is_interrupted
            ending = "finished" if self.has_completed else "exited"
            world.bury(self, "stopped" if result is None else ending)

    def _train(self, comm: dectool.Communicator) -> None:
        with contextlib.suppress(ProgramExit):
            program.train(comm, self.world.schedule, self)

    # -- called by the worker --------------------------------------------------------------------

    def was_terminated(self) -> bool:
        return "sigterm" in self.hits

    def get_stop_time(self) -> float | None:
        return None if self.world.schedule.handles_sigterm else self.signaled_at

    def report(self, event: LogEntry) -> None:
        self.world.note(self, event.kind, event.rank, event.start, event.cause)
        if event.kind in LOSSES and (event.rank, event.start) == (self.rank, self.start):
            self.cause = event.cause

    def report_stall(self, start: float, end: float) -> None:
        pass

    def record_progress(self, start: int, steps: int) -> None:
        self.start = start

    def end(self, *, restarts: bool) -> NoReturn:
        self.world.bury(self, "left" if restarts else "dismissed")
        self.world.kernel.halt()

    # -- called by the program -------------------------------------------------------------------

    def compute(self, share: float) -> None:
        kernel = self.world.kernel
        kernel.sleep(share * times.COMPUTE * kernel.random.uniform(0.9, 1.0))
        if "hang" in self.hits:
            self.hits[self.hits.index("hang")] = "long pause"
            kernel.sleep(3 * times.PROGRESS_TIMEOUT)
        if "exception" in self.hits:
            raise InjectedError
        if "exit" in self.hits or (self.was_terminated() and self.world.schedule.handles_sigterm):
            raise ProgramExit

    def begin(self, step: int) -> None:
        self.steps[step] = self.world.kernel.now
        self.world.note(self, "step", step)
        self.world.shorten(step)

    def commit(self, step: int, result: Any) -> None:
        self.world.commits.append((self, step, result))

    def hold(self, state: Any) -> None:
        self.world.held.add((self.generation, self.rank, state.tobytes()))

    def restore(self, state: Any, donor: int) -> None:
        self.donor = donor
        self.world.restored.append((self, (self.generation, donor, state.tobytes())))

    def save(self, state: Any, own: Any) -> None:
        self.world.disks.saved.add((self.rank, state.tobytes(), int(own[0])))

    def resume(self, state: Any, own: Any) -> None:
        self.world.disks.resumed.append((self, state.copy(), int(own[0])))


class World:
    """Runs a schedule.

    Attributes:
        lives: All processes, in the order of their starts.
        faults: Each fault that has happened, with its start and end [s].
        commits: The process, step and result of each collective.
        held, restored: The states that members have offered, and those that joiners have got.
        last_step: The step at which the programs end.
        trace: All that the processes have reported, with the times.
    """

    def __init__(self, schedule: Schedule) -> None:
        self.schedule, self.kernel = schedule, Kernel(schedule.seed)
        self.network, size = Network(self.kernel), len(schedule.machines)
        self.network.on_packet = self._watch
        self.settings = Settings(
            size,
            dectool.topology.ring(size) if schedule.method == "gossip" else None,
            local_size=2 if schedule.method == "by node" else 1,
            missing="self",
            min_workers=schedule.min_workers,
            timeout=LIMIT,
        )
        self.disks = Disks(self)
        self.lives: list[Life] = []
        self.faults: list[tuple[Fault, float, float]] = []
        self.commits: list[tuple[Life, int, Any]] = []
        self.held: set[Any] = set()
        self.restored: list[tuple[Life, Any]] = []
        self.trace: list[tuple[Any, ...]] = []
        self._slots: dict[int, Life] = {}
        self._attempts, self._due = [0] * size, dict[int, float]()
        self._armed: list[Fault] = []
        self.last_step = STEPS
        self._calm_at = max((one.time for one in schedule.faults), default=0.0) + 1.5 * TIMEOUT

    def run(self) -> World:
        kernel = self.kernel
        with self._substituted(), self.disks.mounted():
            for rank in range(self.settings.size):
                self._plan_start(rank, 0.05 * kernel.random.random())
            for fault in self.schedule.faults:
                kernel.call_at(fault.time, self._armed.append if fault.packet else self._hit, fault)
            try:
                kernel.run(lambda: not self._slots and not self._due, LIMIT)
            finally:
                kernel.close()
        return self

    @contextlib.contextmanager
    def _substituted(self) -> Iterator[None]:
        devices = SimpleNamespace(
            direct=False, arrays=None, finish=lambda: None, synchronize=lambda: None
        )
        replaced = {
            _worker: {
                "Sockets": lambda *args: MemorySockets(self.network, args[-1]),
                "Keys": functools.partial(create_keys, self.network),
                "Session": lambda *args, **options: devices,
                **dict.fromkeys(["own_device", "has_device", "install"], lambda *args: None),
            },
            _state_transfer: {"PIECE": PIECE, "WINDOW": WINDOW},
            _failures: {"faulthandler": SimpleNamespace(dump_traceback=lambda file: None)},
            logger: {"handle": self._log},
        }
        with contextlib.ExitStack() as stack:
            for module in (*_MODULES, _records, _checkpointer):
                for clock in {"time", "threading"}.intersection(vars(module)):
                    stack.enter_context(mock.patch.object(module, clock, vars(self.kernel)[clock]))
            for target, values in replaced.items():
                stack.enter_context(mock.patch.multiple(target, **values))
            yield

    def shorten(self, step: int) -> None:
        """End the run soon if it has recovered from all faults, since more steps show nothing."""
        lives = self._slots.values()
        if self.kernel.now < self._calm_at or len(lives) < self.settings.size or self.network.cut:
            return
        if all(step - 1 <= max(one.steps, default=-2) <= step for one in lives):
            self.last_step = min(self.last_step, step + 2)

    def note(self, who: object, *words: Any) -> None:
        if not self.kernel.is_over:
            self.trace.append((self.kernel.now, repr(who), *words))

    def _log(self, record: logging.LogRecord) -> None:
        self.note("log", self.disks.shorten_paths(record.getMessage()))

    # -- launchers -------------------------------------------------------------------------------

    def _plan_start(self, rank: int, delay: float) -> None:
        self._due[rank] = self.kernel.now + delay
        self.kernel.call_at(self._due[rank], self._start, rank)

    def _start(self, rank: int) -> None:
        if self._due.get(rank) == self.kernel.now:
            del self._due[rank]
            self.disks.damage()
            self.lives.append(life := Life(self, rank))
            self._slots[rank] = life
            self.note(life, "starts")
            Thread(self.kernel, life.run, process=life).start()
            self.kernel.call_later(TIMEOUT, self._watch_verdict, life)

    def _reaches_store(self, life: Life) -> bool:
        return not (self.network.cuts_store and life.machine in self.network.cut)

    def _watch_verdict(self, life: Life) -> None:
        """Kill a worker that was left out and has not noticed."""
        if not life.is_alive:
            return
        verdict = self.network.values.get(name_ending(life.rank, life.start))
        event = verdict and LogEntry(*json.loads(verdict[64:]))
        if event and event.kind in VERDICTS and self._reaches_store(life):
            life.cause = event.cause
            self.bury(life, "left")
        else:
            self.kernel.call_later(TIMEOUT, self._watch_verdict, life)

    def bury(self, life: Life, ending: str) -> None:
        """End a process, and start the next in its slot as a launcher or the operator would."""
        if not life.is_alive or self.kernel.is_over:
            return
        life.is_alive, life.ending, life.ended = False, ending, self.kernel.now
        self.note(life, "ends", ending, life.cause)
        del self._slots[life.rank]
        self.network.review()
        if life.worker is not None:
            life.worker.site.directory.unlock()
        if ending == "killed" and life.start >= 0:
            launcher = Process()
            launcher.machine = life.machine
            Thread(self.kernel, self._record_crash, (life,), process=launcher).start()
        # A command that exits with the status for a retry is repeated.
        if life.is_interrupted or ending not in ("finished", "late", "vanished"):
            attempts = self._attempts[life.rank] = (
                0 if life.steps else self._attempts[life.rank] + 1
            )
            self._plan_start(life.rank, min(0.25 * 2**attempts, 8.0))

    def _record_crash(self, life: Life) -> None:
        keys = create_keys(self.network, _LOCATION, None, TIMEOUT, 0.0)
        event = LogEntry(life.rank, life.start, "crash", self.kernel.time.time(), 0, "was killed")
        with contextlib.suppress(StoreUnreachableError):
            keys.setdefault(RUN, None)  # which signatures depend on
            keys.setdefault(name_ending(life.rank, life.start), event)

    # -- faults ----------------------------------------------------------------------------------

    def _watch(self, source: MemorySockets, target: MemorySockets, data: bytes) -> None:
        kind = data[4:40].split(b'"')[1].decode()
        if kind == "state":
            _, _, _, (*_, buffers), _, number, _ = json.loads(data[4:])
            if len(buffers) > 1:  # a packet that is repeated after a reset has the same number
                target.process.senders[source.process.number, number] = source.process
        for fault in self._armed:
            if fault.packet == kind:
                self._armed.remove(fault)
                rank = (target if fault.rank % 2 else source).process.rank
                delay = self.kernel.random.choice([0.0, 0.0003, 0.003])
                self.kernel.call_later(delay, self._hit, fault._replace(rank=rank))
                break

    def _hit(self, fault: Fault) -> None:
        kind, machines, now = fault.kind, self.schedule.machines, self.kernel.now
        if kind == "partition" and self.network.cut:
            return
        self.note("fault", *fault)
        self.faults.append((fault, now, now + fault.duration * (kind in ("freeze", "partition"))))
        self._calm_at = max(self._calm_at, self.faults[-1][2] + 1.5 * TIMEOUT)
        if kind in times.DAMAGES:
            self.disks.due.append(fault)
            return
        if kind == "reset":
            self.network.reset(self._slots.get(fault.rank))
            return
        if kind == "partition":
            self._cut(frozenset(fault.cut), fault.cuts_store)
            self.kernel.call_later(fault.duration, self._cut, frozenset(), False)
            return
        for rank, machine in enumerate(machines):
            is_near = kind == "site" and machine == machines[fault.rank]
            if rank == fault.rank or is_near or kind in ("outage", "notice"):
                if (life := self._slots.get(rank)) is not None:
                    self._strike(life, "sigterm" if kind == "notice" else kind, fault.duration)
                if kind in ("site", "outage"):
                    self._plan_start(rank, fault.duration)

    def _strike(self, life: Life, kind: str, duration: float) -> None:
        life.hits.append(kind)
        if kind == "freeze":
            life.is_frozen = True
            self.network.review()
            self.kernel.call_later(duration, self._thaw, life)
        elif kind == "sigterm":
            life.signaled_at = life.signaled_at or self.kernel.now
            self.kernel.call_later(times.SHUTDOWN_TIMEOUT, self.bury, life, "killed")
        elif kind not in IN_PROGRAM:
            life.has_vanished = kind != "kill"
            self.bury(life, "killed" if kind == "kill" else "vanished")

    def _thaw(self, life: Life) -> None:
        self.kernel.thaw(life)
        self.network.review()

    def _cut(self, machines: frozenset[str], cuts_store: bool) -> None:
        self.network.cut, self.network.cuts_store = machines, cuts_store
        self.network.review()
