"""The shipped suite on real processes, and random programs, with the bits of the simulator."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

import dectool
from dectool.errors import DectoolError
from dectool.testing import CHECKS, SIM, Check, ClusterRunner, check_random_programs
from dectool.testing.__main__ import main
from tests.clusters import run_check


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.name)
@pytest.mark.usefixtures("small_suite", "no_user_modules")
def test_backend_conforms(check: Check, cluster: dectool.Cluster) -> None:
    run_check(check, cluster)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("first", [0, 20, 40])
@pytest.mark.usefixtures("no_user_modules")
def test_random_programs_have_the_bits_of_sim(first: int, cluster: dectool.Cluster) -> None:
    check_random_programs(ClusterRunner(cluster, timeout=30.0), SIM, examples=20, first=first)


@pytest.mark.timed
def test_random_programs_find_memory_that_is_used_again(cluster: dectool.Cluster) -> None:
    """A rank that maps memory by its numbers, without a look at its mark, reads that of others."""

    class Planted:
        unsupported = frozenset[str]()

        def __call__(self, program: Callable[[Any], Any], n: int, **options: Any) -> Any:
            def planted(comm: Any) -> Any:
                from dectool.backends.mpi.memory import _shared_buffers, _shared_memory

                def by_numbers(place: Any) -> Any:
                    path = f"/proc/{place.process}/fd/{place.descriptor}"
                    descriptor = os.open(path, os.O_RDWR)
                    try:
                        if os.fstat(descriptor).st_size != place.size + len(place.mark):
                            raise OSError("it has another size")
                        return _shared_memory._map_file(descriptor, place.size)
                    finally:
                        os.close(descriptor)

                right, _shared_buffers.attach = _shared_buffers.attach, by_numbers
                try:
                    return program(comm)
                finally:
                    _shared_buffers.attach = right

            return ClusterRunner(cluster, timeout=3.0)(planted, n, **options)

    with pytest.raises((AssertionError, DectoolError)) as found:
        check_random_programs(Planted(), SIM, examples=200, seed=1, most=4, names=["turns"])
    assert "turns" in f"{found.value} {getattr(found.value, '__notes__', '')}"


@pytest.mark.slow
@pytest.mark.usefixtures("no_user_modules")
def test_one_command_compares_for_as_long_as_it_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--programs", "3", "--first", "7", "--ranks", "2"])
    assert "programs 7 to 9 of seed 0: bitwise identical" in capsys.readouterr().out
    main(["--seconds", "0", "--ranks", "2"])
    assert "programs 0 to 0 of seed 0" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["--ranks", "0"])
    assert "--ranks is 0; expected at least 1" in capsys.readouterr().err
